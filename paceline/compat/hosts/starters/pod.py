"""Run by Kubernetes jobs that version 0.2 exported."""

import sys

from paceline.starters.torchrun.pod import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
