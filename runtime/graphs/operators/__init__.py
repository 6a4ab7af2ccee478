"""ATen's operators in JAX. Importing the package fills the table."""
