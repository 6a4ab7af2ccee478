"""The Lark grammar of `.diamond` files and its precomputed LALR tables."""
