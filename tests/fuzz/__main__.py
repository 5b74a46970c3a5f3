import sys

from tests.fuzz.decoders import main

sys.exit(main())
