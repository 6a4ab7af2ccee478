"""The step of a model whose embedding tables are sharded by rows."""
