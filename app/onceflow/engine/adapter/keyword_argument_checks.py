"""Makes `App` and its methods reject unknown keyword arguments, with the nearest valid name.

This module also extends the methods' signatures, so that Python's `help` shows the options that
they take through ``**options``.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import wraps
from typing import Any, ForwardRef, cast

import faust

from onceflow.engine.adapter.declaration_argument_types import TopicOptions
from onceflow.engine.tables.table import Table
from onceflow.errors import ConfigError
from onceflow.settings import advise_on_unknown_name

_KNOWN_PACKAGES = frozenset({"onceflow", "faust", "mode", "abc", "builtins", "typing"})
"""The packages whose classes are known to declare every keyword argument that they use.

A class from another package might take extra arguments through ``**kwargs``. So for such a class,
an unknown argument cannot safely be rejected.
"""


class UnknownArgumentError(ConfigError, TypeError):
    """A call has an unknown keyword argument.

    The error is also a `TypeError`, which is what Python itself raises for this mistake.
    """


def reject_unknown_arguments(call: str, names: Iterable[str], known: Collection[str]) -> None:
    """Raise `UnknownArgumentError` for the first of ``names`` that is not in ``known``.

    ``call`` is the name of the called function or class, for the message.
    """
    for name in names:
        if name not in known:
            advice = advise_on_unknown_name(name, known, f"help({call}) for its arguments")
            raise UnknownArgumentError(
                f"{call} has no argument {name}. Nothing was started. {advice}"
            )


def list_constructor_arguments(classes: Iterable[type[object]]) -> set[str]:
    """Return the keyword arguments that the constructors of ``classes`` declare."""
    # The signature of a built-in function has to be parsed from text, which is slow.
    constructors = {each.__init__ for each in classes} - {object.__init__}
    return {name for each in constructors for name in _list_keyword_names(each)}


def list_later_bases(app: object) -> tuple[type, ...]:
    """Return the base classes of an app to which `onceflow.App` passes its calls on."""
    bases = type(app).__mro__
    ours = max(n for n, each in enumerate(bases) if each.__module__.startswith("onceflow."))
    return bases[ours + 1 :]


def check_no_topic_options(app: Any, options: Mapping[str, object]) -> None:
    """Report the options of `App.topic` that an agent gets although it declares no topic.

    Faust ignores its own topic options there, so those only cause a warning.
    """
    agent_class = app.conf.Agent
    if not inspect.isclass(agent_class) or has_custom_method(agent_class.__mro__, "__init__"):
        return
    of_topic = {*_list_keyword_names(app.topic), *TopicOptions.__annotations__}
    for name in sorted(options.keys() & of_topic - list_constructor_arguments(agent_class.__mro__)):
        message = (
            f"onceflow.App.agent cannot apply {name}= to a channel that is already declared. Pass "
            "it to app.topic()."
        )
        if name not in TopicOptions.__annotations__:
            raise UnknownArgumentError(f"{message} Nothing was started.")
        warnings.warn(message, stacklevel=4)  # past `App.agent` and its wrapper


def has_custom_method(classes: Iterable[type], name: str) -> bool:
    """Return whether a user's or third-party class in ``classes`` defines the method ``name``.

    Inherited methods do not count. Classes from `_KNOWN_PACKAGES`, such as Faust's, are ignored.
    """
    return any(
        name in vars(each) and each.__module__.partition(".")[0] not in _KNOWN_PACKAGES
        for each in classes
    )


def with_checked_arguments[Method: Callable[..., Any]](
    named: Any = None, *, rare: Any = None, creates: str | None = None
) -> Callable[[Method], Method]:
    """Return a decorator that makes an `App` method reject unknown keyword arguments.

    The decorator adds no defaults: the method receives exactly the arguments that the caller
    passed.

    Args:
        named: The ``TypedDict`` that describes the method's ``**options``. `help` and
            `inspect.signature` then show each of its keys as a parameter.
        rare: A base class of ``named`` with rarely used options. Its keys are accepted, but
            are not shown as parameters.
        creates: For a method that passes its options on to a new object: the name of the
            Faust setting that holds the object's class. For example, with ``"Table"`` the
            method also accepts the arguments of the class ``app.conf.Table``.
    """

    def decorate(method: Method) -> Method:
        signature = inspect.signature(method)
        known = set(_list_keyword_names(method))
        if named is not None:
            known |= named.__annotations__.keys()
            signature = _add_named_options(signature, method.__name__, named, rare)

        @wraps(method)
        def call(self: Any, *args: Any, **options: Any) -> Any:
            if unknown := [name for name in options if name not in known]:
                _check_unknown_options(self, method, unknown, known, creates)
            return method(self, *args, **options)

        vars(call)["__signature__"] = signature
        return cast("Method", call)

    return decorate


def _check_unknown_options(
    app: Any, method: Callable[..., Any], names: list[str], known: set[str], creates: str | None
) -> None:
    """Raise `UnknownArgumentError` for unknown options of an `App` method.

    Some methods create an object, such as a table, and pass their extra options to its
    constructor. The options of that constructor are valid too. If the application has
    customized the constructor or the method, the valid options cannot be determined, and
    nothing is raised.

    Args:
        app: The app on which the method was called.
        method: The called method.
        names: The passed options that are not in ``known``.
        known: The options that the method declares.
        creates: The name of the Faust setting that holds the class of the created object,
            such as ``"Agent"``. None if the method does not pass its options on.
    """
    call = f"onceflow.{method.__qualname__}"
    if creates is not None:
        # An agent passes the options that it does not know to the topic that it creates.
        is_agent = creates == "Agent"
        settings = (creates, "Topic") if is_agent else (creates,)
        created = [getattr(app.conf, each) for each in settings]
        if not all(map(inspect.isclass, created)):
            return  # a factory function of the program
        classes = [base for each in created for base in each.__mro__]
        if (
            has_custom_method(list_later_bases(app), method.__name__)
            or has_custom_method(classes, "__init__")
            or (is_agent and has_custom_method(type(app).__mro__, "topic"))
        ):
            return
        known = known | list_constructor_arguments(classes)
        if is_agent:
            known.update(_list_keyword_names(app.topic))
    reject_unknown_arguments(call, names, known)


def _list_keyword_names(function: Callable[..., Any]) -> list[str]:
    return [
        each.name
        for each in inspect.signature(function).parameters.values()
        if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY) and each.name != "self"
    ]


def _add_named_options(
    signature: inspect.Signature, method: str, named: Any, rare: Any
) -> inspect.Signature:
    """Return an `App` method's ``signature`` with its common options as explicit parameters.

    The method accepts these options through ``**options``, so its own signature does not show
    them. ``**options`` remains the last parameter.

    Args:
        signature: The method's own signature.
        method: The method's name.
        named: A ``TypedDict`` class whose keys are the options.
        rare: A ``TypedDict`` class whose keys are the rarely used options. They are left out.
    """
    *own, options = signature.parameters.values()
    inherited = {
        **inspect.signature(Table.__init__).parameters,
        **inspect.signature(vars(faust.App)[method]).parameters,
    }
    added = [
        inspect.Parameter(
            name,
            inspect.Parameter.KEYWORD_ONLY,
            default=inherited[name].default if name in inherited else None,
            annotation=cast("ForwardRef", annotation).__forward_arg__,
        )
        for name, annotation in named.__annotations__.items()
        if name not in rare.__annotations__ and name not in signature.parameters
    ]
    return signature.replace(parameters=[*own, *added, options.replace(annotation="Any")])
