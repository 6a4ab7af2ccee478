"""Members with processes of their own, which meet at a table and survive each other."""
