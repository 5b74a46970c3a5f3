"""Optional products. Each directory is one, and none imports another."""
