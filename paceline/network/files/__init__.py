"""The file service: one machine lists files, and another fetches them by their hashes, over a link or a pipe."""
