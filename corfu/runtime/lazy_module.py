"""`LazyModule`: keeps queues, tables and groups out of a program that only appends and reads."""

from __future__ import annotations

from importlib import import_module


class LazyModule:
    """Stands for a module, which is imported when one of its attributes is first used.

        if TYPE_CHECKING:
            from corfu.transactional import tables
        else:
            tables = LazyModule("corfu.transactional.tables")

    Unlike an import statement in a function, it adds no work to later calls, and
    `typing.get_type_hints` can resolve the annotations that use it.
    """

    __slots__ = ("__dict__", "_module_name")

    def __init__(self, module_name: str) -> None:
        self._module_name = module_name

    def __getattr__(self, name: str) -> object:
        module = import_module(self._module_name)
        # Later lookups find the module's attributes without calling this method.
        self.__dict__ = vars(module)
        return getattr(module, name)
