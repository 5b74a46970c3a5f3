"""What the benchmarks measure with: processes, virtual hosts, statistics and options."""
