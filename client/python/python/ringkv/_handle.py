"""The base of all objects that make calls."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NoReturn, TypeVar

from ._types import Key
from ._waiting import wait

T = TypeVar("T")


class Handle:
    """Wraps a native object. `ringkv.aio` shares the subclasses' methods, and replaces `_run` and `_class`."""

    def __init__(self, native: Any) -> None:
        if isinstance(native, str):
            raise TypeError("use ringkv.connect(url) or ringkv.aio.connect(url) to get a client")
        self._native = native

    @staticmethod
    def _run(call: Any, convert: Callable[[Any], T] | None = None) -> T:
        """Returns the result of a native call, after `convert`."""
        result: T = wait(call)
        return result if convert is None else convert(result)

    @staticmethod
    def _class(blocking: type[T]) -> type[T]:
        """Returns the class that takes the place of `blocking` among this object's results."""
        return blocking

    def _native_of(self, argument: object, blocking: type["Handle"], expected: str) -> Any:
        if not isinstance(argument, self._class(blocking)):
            raise TypeError(f"expected {expected}, not {type(argument).__name__}")
        return argument._native

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"cannot pickle a ringkv {type(self).__name__}; inherit it by fork, or connect in each process")


def key_list(keys: Iterable[Key]) -> list[Key]:
    """Returns the keys of a batch. Refuses a single key, whose parts would pass for several."""
    if isinstance(keys, str | bytes | tuple):
        raise TypeError(f"a batch must be a list, or another iterable that is no key, not {type(keys).__name__}")
    return list(keys)


def pairs(items: Iterable[Any]) -> list[Any]:
    """Returns the keys and values of a mapping, or else the `items` themselves."""
    return list(items.items() if isinstance(items, Mapping) else items)


def ignore(result: object) -> None:
    """Converts a result that tells the caller nothing."""
