"""Allocating ids from sequences."""

import asyncio

import pytest

import pysequor as sequor


def test_sequence_starts_at_1(client, name):
    assert client.allocate_ids(name, 2) == range(1, 3)


def test_each_range_is_allocated_once(client, name):
    with pytest.raises(sequor.Conflict, match="does not exist"):
        client.allocate_ids(name, must_exist=True)
    assert client.allocate_ids(name, 10, start=5000) == range(5000, 5010)
    assert client.allocate_ids(name, start=5000, must_exist=True) == range(5010, 5011)
    with pytest.raises(ValueError, match="a range has"):
        client.allocate_ids(name, 0)


def test_concurrent_calls_with_one_idempotency_key_get_one_range(cluster, client, name):
    async def main():
        async with sequor.aio.connect(cluster.context) as other:
            return await asyncio.gather(*(other.allocate_ids(name, 3, idempotency_key="cart") for _ in range(5)))

    assert set(asyncio.run(main())) == {client.allocate_ids(name, 3, idempotency_key="cart")}
    with pytest.raises(sequor.Conflict, match="idempotency key"):
        client.allocate_ids(name, 4, idempotency_key="cart")
