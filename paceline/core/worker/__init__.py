"""What a worker's process does while the script runs: epochs, joining and leaving, the end of training."""
