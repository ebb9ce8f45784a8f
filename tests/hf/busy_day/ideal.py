"""An ideal least-recently-used cache: it uses every byte, frees space at once, and has no faults."""

from collections import OrderedDict


def fetched_bytes(requests, capacity):
    """Each request is a repository, and the sizes of the wanted files by their names. Whole repositories are evicted.

    >>> a, b, c = [(repo, {"weights": 10}) for repo in "abc"]
    >>> [fetched_bytes([a, b, a, c, a, b], capacity) for capacity in (19, 20, 30)]
    [60, 40, 30]
    >>> fetched_bytes([a, ("a", {"weights": 10, "config": 1})], 20)
    11
    """
    cache = OrderedDict()
    fetched = 0
    evicted = 0
    for repo, files in requests:
        held = cache.setdefault(repo, {})
        cache.move_to_end(repo)
        fetched += sum(size for name, size in files.items() if name not in held)
        held.update(files)
        while fetched - evicted > capacity:
            evicted += sum(cache.popitem(last=False)[1].values())
    return fetched
