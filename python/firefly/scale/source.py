"""The flow of values in the script's source code, for the questions that the saved values alone cannot answer.

A local variable has a name such as `train().loss`. Globals, attributes and string keys have only their last name, and are
taken for the same if that is equal. Code without a source file has no flows.
"""

import ast
import linecache
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from .variables import Path, script_modules

__all__ = ["Source", "source_name"]

_COLLECTIVES = {"all_reduce", "reduce", "all_gather", "all_gather_object", "all_gather_into_tensor", "gather"}
_CONSTRUCTORS = {"tensor", "as_tensor", "Tensor", "FloatTensor", "LongTensor", "stack", "clone"}


def source_name(path: Path) -> str:
    return ".".join(path) if len(path) == 2 and path[0].endswith("()") else str(path[-1])


class Source:
    def __init__(self) -> None:
        self._trees = []
        for scope in script_modules().values():
            with suppress(SyntaxError):
                self._trees.append(ast.parse("".join(linecache.getlines(scope.get("__file__") or "", scope))))
        for tree in self._trees:
            _qualify(tree, {})
        functions = {each.name: each for tree in self._trees for each in _all(tree, ast.FunctionDef)}
        self._flows = [flow for tree in self._trees for flow in _flows(tree, set(), functions)]
        self._cumulative = {name for name, read in self._flows if name in read}

    def derived(self, settings: Iterable[str], models: Iterable[str]) -> set[str]:
        """Returns the names that are computed from `settings`, but neither from a model nor from their own past."""
        return self._reached(settings) - self._reached(models) - self._cumulative

    def switches(self) -> set[str]:
        """Returns the names that can hold a Boolean of the training, because they only select among values.

        One that guards an action belongs to the process, like a request to stop or the mark of a lazy setup."""
        names = {name for name, _ in self._flows}
        for node in (each for tree in self._trees for each in _all(tree, ast.If, ast.While)):
            branches = ast.Module([*node.body, *node.orelse], [])
            acts = type(node) is ast.While or _all(branches, ast.Expr, ast.Break, ast.Return, ast.Raise)
            # A setup assigns its result and its own mark.
            stored = {name for name, _ in _flows(branches, set(), {})} if _all(branches, ast.Call) else set()
            names -= _read(node.test) if acts else _read(node.test) & stored
        return names

    def advanced(self) -> set[str]:
        """Returns the names that the script passes to `next`."""
        return {*map(_name, self._arguments({"next"}))}

    def combined(self) -> set[str]:
        """Returns the running totals that the script passes to a collective."""
        passed = _read(*self._arguments(_COLLECTIVES))
        packed = (read for name, read in self._flows if name in passed and read & _CONSTRUCTORS)
        return passed.union(*packed) & self._cumulative

    def _arguments(self, functions: set[str]) -> list[ast.expr]:
        calls = (each for tree in self._trees for each in _all(tree, ast.Call) if _name(each.func) in functions)
        return [each for call in calls for each in call.args]

    def _reached(self, names: Iterable[str]) -> set[str]:
        reached = set(names)
        while new := {name for name, read in self._flows if read & reached} - reached:
            reached |= new
        return reached


def _flows(node: ast.AST, tests: set[str], functions: dict[str, ast.FunctionDef]) -> Iterator[tuple[str, set[str]]]:
    """Yields each name that gets a value, with the names that this value and the enclosing conditions read."""
    if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign) and node.value:
        targets = node.targets if isinstance(node, ast.Assign) else [node.target]
        for name in (_name(each) for target in targets for each in getattr(target, "elts", [target])):
            # In `rate = args.rate`, the same name is another variable.
            past = {name} if isinstance(node, ast.AugAssign) or _texts(*targets) & _texts(node.value) else tests
            yield name, (tests | _read(node.value)) - {name} | past
    elif isinstance(node, ast.FunctionDef):
        yield node.name, _read(*node.body)
    elif isinstance(node, ast.Call) and (function := functions.get(_name(node.func))):
        parameters = (each.arg for each in function.args.args if each.arg != "self")
        given = [*zip(parameters, node.args, strict=False), *((each.arg, each.value) for each in node.keywords)]
        yield from ((f"{function.name}().{name}", _read(value)) for name, value in given)
    for child in ast.iter_child_nodes(node):
        yield from _flows(child, tests | _read(node.test) if isinstance(node, ast.If) else tests, functions)


def _qualify(scope: ast.AST, outer: dict[str, str]) -> None:
    """Renames the local variables in a module or a function. `outer` has the names of the enclosing functions."""
    nodes, names = [*_own_nodes(scope)], dict(outer)
    if isinstance(scope, ast.FunctionDef):
        own = {each.id for each in nodes if type(each) is ast.Name and type(each.ctx) is ast.Store}
        own |= {each.arg for each in nodes if type(each) is ast.arg}
        own -= {name for each in nodes if isinstance(each, ast.Global | ast.Nonlocal) for name in each.names}
        names |= {name: f"{scope.name}().{name}" for name in own}
    for each in nodes:
        if isinstance(each, ast.Name):
            each.id = names.get(each.id, each.id)
        elif isinstance(each, ast.FunctionDef):
            _qualify(each, names)


def _own_nodes(scope: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(scope):
        yield from (child,) if isinstance(child, ast.FunctionDef) else (child, *_own_nodes(child))


def _all(tree: ast.AST, *kinds: type) -> list[Any]:
    return [each for each in ast.walk(tree) if type(each) in kinds]


def _name(node: ast.AST) -> str:
    if isinstance(node, ast.Subscript):
        return str(node.slice.value) if isinstance(node.slice, ast.Constant) else _name(node.value)
    return getattr(node, "id", None) or getattr(node, "attr", "")


def _read(*nodes: ast.AST) -> set[str]:
    return {_name(each) for node in nodes for each in ast.walk(node)} - {""}


def _texts(*nodes: ast.AST) -> set[str]:
    """Returns the variables, attributes and items in expressions, but not the objects that hold them."""
    parts = [each for node in nodes for each in _all(node, ast.Name, ast.Attribute, ast.Subscript)]
    holders = [getattr(each, "value", None) for each in parts]
    return {ast.unparse(each) for each in parts if each not in holders}
