from tidegate.gateway.access.cache import TTLCache


def test_entry_expires():
    memory = TTLCache(10)
    memory.put("a", 1, until=5.0)
    assert memory.get("a", 4.9) == 1
    assert memory.get("b", 0) is None
    assert memory.get("a", 5.0) is None
    assert len(memory) == 0


def test_full_cache_evicts_oldest_entry():
    memory = TTLCache(2)
    for name in ("a", "b", "a", "c"):
        memory.put(name, name, until=1)
    assert [memory.get(name, 0) for name in "abc"] == ["a", None, "c"]
