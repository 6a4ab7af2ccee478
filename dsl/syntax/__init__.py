"""The lexer, parser, syntax tree and formatter for `.diamond` files."""
