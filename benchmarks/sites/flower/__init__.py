"""A served run beside the same one in the deployment runtime of Flower."""
