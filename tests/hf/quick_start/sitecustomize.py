"""A client would spend a fifth of its time looking for garbage while it imports its modules."""

import gc

gc.set_threshold(500_000)
