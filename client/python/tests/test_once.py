"""What `once` adds in Python: the decorator, digests and typed results. See also `test_once_behaviours.py`."""

import asyncio
import enum
import io
import re
import shlex
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial, update_wrapper
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest

import pysequor as sequor

T = TypeVar("T")


class Currency(str, enum.Enum):
    EUR = "eur"


class Point(NamedTuple):
    x: int
    y: Decimal


@dataclass(frozen=True, slots=True)
class Line:
    amount: Decimal
    total: Decimal = field(init=False)

    def __post_init__(self):
        object.__setattr__(self, "total", self.amount * 2)


class Receipt(pydantic.BaseModel, extra="allow"):
    id: UUID = pydantic.Field(alias="receiptId")
    lines: list[Line]
    link: pydantic.HttpUrl
    anything: Any = None
    hidden: int = pydantic.Field(0, exclude=True)


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


RESULTS = [
    None,
    {"list": [1, 2.0, None, True], "$type": "text", "tuple": (1, (2,)), "set": {1}, "large": 2**80},
    {1: b"\xff", UUID(int=1): float("inf")},
    [Decimal("4.50"), Currency.EUR, Point(1, Decimal(2)), Path("/a"), ip_address("::1")],
    [date(2026, 1, 2), time(3, 4), timedelta(days=-1, microseconds=1), datetime(2026, 1, 2, tzinfo=timezone.utc)],
    datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    Receipt(receiptId=uuid4(), lines=[Line(Decimal(1))], link="http://a/b", anything=Decimal(1), hidden=1, more=(1,)),
    pydantic.RootModel(Page(items=[Line(Decimal("0.10"))])),
]


@pytest.mark.parametrize("value", RESULTS, ids=range(len(RESULTS)))
def test_results_come_back_as_they_were(client, name, value):
    @client.once(key=name)
    def echo(value):
        return value

    assert echo(value) is value
    stored = echo(value)
    assert (stored, repr(stored)) == (value, repr(value))


def test_annotated_result_keeps_the_attributes_that_are_not_fields(client, name):
    class Event(pydantic.BaseModel):
        at: pydantic.AwareDatetime

    @dataclass
    class Invoice:
        event: Event

        def __post_init__(self):
            self.number = uuid4()

    @client.once(key=name)
    def bill() -> Invoice:
        return Invoice(Event(at="2026-01-02T03:04:05+01:00"))

    assert vars(bill()) == vars(bill())


def test_another_process_decodes_the_classes_of_a_script(start, client, name):
    start("""
        import dataclasses, decimal
        @dataclasses.dataclass
        class Line:
            amount: decimal.Decimal
            total: decimal.Decimal
        client.once(name, lambda: Line(decimal.Decimal(1), decimal.Decimal(2)), arguments=())
    """).end()
    assert client.once(name, lambda: None, arguments=()).result == Line(Decimal(1))


def test_stored_result_cannot_create_an_arbitrary_object(client, cluster, name, tmp_path):
    with pytest.raises(ZeroDivisionError):
        client.once(name, lambda: 1 / 0, arguments=())
    forged = '{"$type": "subprocess:Popen", "value": "true"}'
    (tmp_path / "result").write_text(forged)
    cluster.run("once", name, "--resolve", "done", "--result", str(tmp_path / "result"))
    with pytest.raises(sequor.NoResult, match="Popen is not a supported type"):
        client.once(name, lambda: 1, arguments=()).result  # noqa: B018


def test_first_caller_gets_a_result_that_cannot_be_stored(client, name):
    assert isinstance(client.once(name, lambda: io.StringIO(), arguments=()).result, io.StringIO)
    with pytest.raises(sequor.NoResult, match="ignore_result=True"):
        client.once(name, lambda: io.StringIO(), arguments=())
    assert client.once(name, lambda: io.StringIO(), arguments=(), ignore_result=True).result is None


def test_concurrent_calls_run_the_work_once_in_the_calling_thread(client, name):
    runs = []

    def work():
        runs.append(threading.current_thread().name)
        return sequor.token()

    with ThreadPoolExecutor(4, "caller") as pool:
        all_done = list(pool.map(partial(client.once, ignore=["runs"]), [name] * 4, [work] * 4))
    assert len({done.result for done in all_done}) == 1
    assert len(runs) == [done.finished_earlier for done in all_done].count(None) == 1 and "caller" in runs[0]


def test_equal_arguments_match_however_they_are_written(client, name):
    def pay(amount, details, session, note=""):
        return uuid4()

    once = client.once(key=name, ignore=["session"])(pay)
    noon = datetime(2026, 1, 1, 12, tzinfo=timezone.utc)
    first = once(Decimal("4.5"), {"at": noon, "tags": {"a", "b"}}, object())
    details = {"tags": {"b", "a"}, "at": noon.astimezone(ZoneInfo("Asia/Tokyo"))}
    assert once(details=details, amount=Decimal("4.50"), session=object(), note="") == first
    assert client.once(name, partial(pay, Decimal("4.5"), details, None), ignore=["session"]).result == first
    for amount in Decimal("45"), Decimal("-4.5"), "4.5", Decimal("4.5" + "0" * 40 + "1"):
        with pytest.raises(sequor.Conflict):
            once(amount, details, None)
    whole = client.once(key=f"{name}/whole")(pay)
    assert whole(5, None, None) == whole(Decimal("5.00"), None, None) == whole(5.0, None, None)


def test_another_function_is_a_conflict_unless_it_keeps_the_work_name(client, name):
    def pay(cents):
        return cents

    def refund(cents):
        return -cents

    assert client.once(name, partial(pay, 450)).result == 450
    for other in partial(pay, 99900), partial(refund, 450):
        with pytest.raises(sequor.Conflict, match=r"\(pay\)"):
            client.once(name, other)
    assert client.once(name, partial(refund, 450), work_name="pay").result == 450
    client.once(f"{name}/closure", lambda: pay(1), arguments=1)
    with pytest.raises(sequor.Conflict):
        client.once(f"{name}/closure", lambda: pay(2), arguments=2)


def test_state_of_self_identifies_the_work(client, name):
    @dataclass
    class Order:
        id: int
        cents: int

        def pay(self):
            return self.cents

        __call__ = pay
        charge = client.once(key=name + "/{self.id}")(pay)

    assert Order(1, 450).charge() == Order(1, 450).charge() == 450
    with pytest.raises(sequor.Conflict):
        Order(1, 99900).charge()
    for form, to_work in {"method": lambda order: order.pay, "object": lambda order: order}.items():
        assert [client.once(f"{name}/{form}", to_work(Order(1, 450))).result for _ in range(2)] == [450, 450]
        with pytest.raises(sequor.Conflict):
            client.once(f"{name}/{form}", to_work(Order(1, 99900)))


def captures(cents):
    def pay():
        return cents

    return pay


def captures_a_function(cents):
    inner = captures(cents)

    def pay(attempts=1):
        return pay(attempts - 1) if attempts else inner()

    return pay


def has_a_default(cents):
    def pay(cents=cents):
        return cents

    return pay


def takes(value):
    return partial(repr, value)


@dataclass
class Entity:
    cents: int = field(compare=False)


class Private(pydantic.BaseModel):
    _cents: int = 0


def with_attribute(value, cents):
    value._cents = cents
    return value


WORK_FOR_AN_AMOUNT = {
    "closure": captures,
    "captured function": captures_a_function,
    "partial with attributes": lambda cents: update_wrapper(takes(cents), repr),
    "default": has_a_default,
    "field without comparison": lambda cents: takes(Entity(cents)),
    "attribute that is no field": lambda cents: takes(with_attribute(Entity(0), cents)),
    "private attribute": lambda cents: takes(with_attribute(Private(), cents)),
    "class of a named tuple": lambda cents: takes(NamedTuple(f"Pay{cents}", [("order", int)])(1)),
    "class": lambda cents: takes(type(f"Pay{cents}", (), {})),
}


@pytest.mark.parametrize("to_work", WORK_FOR_AN_AMOUNT.values(), ids=WORK_FOR_AN_AMOUNT)
def test_every_input_identifies_the_work(client, name, to_work):
    assert client.once(name, to_work(450)).finished_earlier is None
    assert client.once(name, to_work(450)).finished_earlier is not None
    with pytest.raises(sequor.Conflict):
        client.once(name, to_work(99900))


def test_input_that_cannot_be_compared_is_refused_with_advice_that_works(client, name):
    session = io.StringIO("row")

    def query():
        return session.read()

    for number, (work, advice, options) in enumerate(
        [
            (query, "ignore=['session']", {"ignore": ["session"]}),
            (session.getvalue, "ignore=['self']", {"ignore": ["self"]}),
            (lambda: "row", "arguments=", {"arguments": ()}),
        ]
    ):
        with pytest.raises(TypeError, match=re.escape(advice)):
            client.once(f"{name}/{number}", work)
        assert client.once(f"{name}/{number}", work, **options).result == "row"


def test_new_parameter_with_the_default_none_is_the_same_work(client, name):
    def pay(cents):
        return uuid4()

    def pay_with_note(cents, note=None):
        return uuid4()

    first = client.once(name, partial(pay, 450)).result
    assert client.once(name, partial(pay_with_note, 450), work_name="pay").result == first


def test_blocking_client_decorates_async_methods(client, name):
    class Bank:
        async def find(self, line):
            return sequor.Done(line)

        @client.once(key=name + "/{line.amount:.2f}", check=find, ignore=["self"])
        async def charge(self, line: Line) -> Line:
            raise TimeoutError

    assert [asyncio.run(Bank().charge(Line(Decimal(7)))) for _ in range(2)] == [Line(Decimal(7))] * 2
    assert [(task.name, task.state) for task in client.tasks(name)] == [(f"{name}/7.00", "done")]


def test_mistakes_in_the_call_are_found_before_the_task_exists(client, name):
    async def later():
        pass

    def generator():
        yield

    def returns_a_lock() -> "list[threading.Barrier]":
        pytest.fail("the work has run")

    def connect(session):
        pass

    for work in later, generator, "a result", connect, returns_a_lock:
        with pytest.raises(TypeError):
            client.once(name, work)
    for options in {"check": later}, {"check": connect}, {"retry_on": "all"}, {"retries": 3}, {"grace": "1s"}:
        with pytest.raises(TypeError):
            client.once(name, list, **options)
    with pytest.raises(TypeError, match=re.escape("ignore=['session']")):
        client.once(key=name)(connect)(object())
    with pytest.raises(TypeError, match="key="):
        client.once(connect)
    with pytest.raises(ValueError, match="249 bytes"):
        client.once(name * 20, list)
    assert client.tasks(name) == []


def test_recursion_is_rejected(client, name):
    with pytest.raises(RuntimeError, match="would deadlock"):
        client.once(
            name, lambda: client.once(f"{name}/b", partial(client.once, name, list), arguments=()), arguments=()
        )


@pytest.mark.parametrize(("advice", "result"), [(0, None), (1, "second")], ids=["done", "again"])
def test_commands_in_the_error_resolve_the_task(client, cluster, name, advice, result):
    errors = [ConnectionResetError("secret")]

    @client.once(key=name, ignore=["errors"])
    def pay() -> None:
        if errors:
            raise errors.pop()
        return "second"

    with pytest.raises(ConnectionResetError) as first:
        pay()
    with pytest.raises(sequor.UnknownOutcome) as later:
        pay()
    assert first.value.__notes__ == [str(later.value)]
    assert (later.value.name, later.value.reason) == (name, "it raised ConnectionResetError")
    assert [task.name for task in client.tasks(name, only_unknown=True)] == [name]
    cluster.run(*shlex.split(re.findall("`sequor (.*?)`", str(later.value))[advice]))
    assert pay() == result


def test_check_without_an_answer_does_not_permit_a_retry(client, name):
    with pytest.raises(ZeroDivisionError):
        client.once(name, lambda: 1 / 0, arguments=())
    with pytest.raises(sequor.UnknownOutcome, match="True, False or Done") as unknown:
        client.once(name, lambda: 1, arguments=(), check=lambda: None, grace=0)
    assert isinstance(unknown.value.__cause__, TypeError)


def test_ctrl_c_in_the_work_leaves_the_outcome_unknown(client, name):
    def work():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        client.once(name, work, retry_on=Exception)
    with pytest.raises(sequor.UnknownOutcome, match="interrupted"):
        client.once(name, work, retry_on=Exception)


def test_deleting_by_prefix_keeps_unknown_tasks(client, name):
    @client.once(key=name + "/{by}")
    def divide(by):
        return 6 / by

    assert [divide(2), divide(3)] == [3, 2]
    with pytest.raises(ZeroDivisionError):
        divide(0)
    assert client.delete_tasks(f"{name}/") == 2
    assert [task.state for task in client.tasks(name)] == ["unknown"]


def test_equal_values_in_the_key_cannot_name_two_tasks(client, name):
    charges = []

    def charge(amount):
        charges.append(amount)

    for ambiguous in Decimal("4.5"), 1.0, {1, 2}, datetime.now(timezone.utc), None, object():
        with pytest.raises(TypeError, match=r"a format such as `{amount:\.2f}`"):
            client.once(key=name + "/{amount}", ignore=["amount"])(charge)(ambiguous)
    for key, first, second in ("{amount:.2f}", Decimal("4.5"), Decimal("4.50")), ("{amount}", Currency.EUR, "eur"):
        charge_once = client.once(key=f"{name}/{key}", ignore=["charges"])(charge)
        charge_once(first)
        charge_once(second)
    assert charges == [Decimal("4.5"), "eur"]


def test_check_is_not_asked_about_arguments_that_the_work_has_changed(client, name):
    sent = []

    @client.once(key=name, check=lambda recipients: set(recipients) <= set(sent), ignore=["sent"])
    def mail(recipients):
        sent.append(recipients.pop())
        recipients.pop()
        raise ConnectionError

    with pytest.raises(ConnectionError):
        mail(["a", "b"])
    assert [task.state for task in client.tasks(name)] == ["unknown"]


def test_work_that_has_not_run_when_its_call_returns_is_never_done(client, name):
    @contextmanager
    def deferred():
        yield

    with pytest.raises(TypeError, match="generator"):
        client.once(name, deferred)
    assert client.tasks(name) == []

    async def start_task():
        with pytest.raises(TypeError, match="coroutine"):
            client.once(name, asyncio.get_running_loop().create_future, ignore=["self"])

    asyncio.run(start_task())
    for number, work in enumerate([Future, lambda: map(print, "ab")]):
        with pytest.raises(TypeError, match="may not have run"):
            client.once(f"{name}/{number}", work, arguments=())
    assert [task.state for task in client.tasks(name)] == ["unknown"] * 3


def test_result_with_a_secret_is_rejected_before_the_work_starts(client, name):
    def create_token() -> pydantic.SecretStr:
        raise AssertionError

    with pytest.raises(TypeError, match="secret"):
        client.once(name, create_token)
