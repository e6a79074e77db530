"""mypy checks this file, and nothing runs it. An unused `type: ignore` is an error, so each one is an assertion."""

from datetime import timedelta
from decimal import Decimal

from typing_extensions import assert_type

import pysequor as sequor

client, aio_client = sequor.Client(), sequor.aio.Client()


def plain(cents: int) -> Decimal:
    return Decimal(cents)


async def coroutine(cents: int) -> Decimal:
    return Decimal(cents)


async def examples() -> None:
    once = client.once(key="pay/{cents}", grace=timedelta(minutes=1))
    assert_type(once(plain)(1), Decimal)
    assert_type(await once(coroutine)(1), Decimal)
    once(plain)("1")  # type: ignore[arg-type]
    assert_type(await aio_client.once(key=lambda cents: f"pay/{cents}")(plain)(1), Decimal)
    assert_type(await aio_client.once(key="pay/{cents}")(coroutine)(cents=1), Decimal)
    assert_type(
        client.once("pay", lambda: plain(1), arguments=1, check=lambda: sequor.Done(Decimal(1))).result, Decimal
    )
    assert_type((await aio_client.once("pay", lambda: coroutine(1), arguments=1)).result, Decimal)
    assert_type((await aio_client.once("pay", lambda: plain(1), arguments=1)).result, Decimal)
    client.once(key="pay", retry_on="all")  # type: ignore[call-overload]
