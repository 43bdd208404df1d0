"""`broadcasts`: publishes a model's saves and deletes."""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any, Final, TypeVar

from django.db import connections, models, router, transaction
from django.db.models import signals

from tidegate.django.publishing import join_transaction, write_events
from tidegate.errors import ConfigError
from tidegate.live.models import ModelEvents

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence


_Model = TypeVar("_Model", bound=type)

_models: Final[list[Any]] = []


def broadcasts(
    channel: str | Sequence[str], *, fields: Iterable[str] = (), name: str | None = None
) -> Callable[[_Model], _Model]:
    """Decorate a model to publish ``NAME.created``, ``.updated`` and ``.deleted``.

    Each save and its event share a transaction. Subclasses and proxies inherit the behaviour.
    Bulk updates and fixtures bypass it.

    Args:
        channel: one or more templates, such as ``user:{borrower_id}``. A row that moves notifies
            both channels. A template with a null field is skipped.
        fields: fields to send in addition to the primary key.
        name: the prefix of the event types; by default the class name in ``snake_case``.

    Raises:
        ConfigError: a template is malformed, a field is unknown, or the class is not a model.
    """
    if isinstance(channel, type):
        raise ConfigError('@broadcasts needs a channel, as in @broadcasts("user:{owner_id}").')
    sent = [fields] if isinstance(fields, str) else list(fields)

    def decorate(model: _Model) -> _Model:
        if not isinstance(model, models.base.ModelBase):
            raise ConfigError(f"{model!r} is not a Django model. Put @broadcasts above one.")
        _Broadcaster(model, channel, sent, name)
        return model

    return decorate


def list_broadcasting_models() -> list[Any]:
    """Return the models that publish their changes."""
    return list(_models)


class _Broadcaster:
    """Connects to the signals of a model and its present and future subclasses.

    It reads values from the row, because an instance's may be stale, deferred, unsaved or
    expressions.
    """

    def __init__(
        self, model: Any, channel: str | Sequence[str], fields: list[str], name: str | None
    ) -> None:
        self._model, self._channel, self._fields, self._name = model, channel, fields, name
        self._sources: dict[Any, tuple[Any, ModelEvents]] = {}
        self._old = f"tidegate_old_{id(self)}"
        self._connect_tree(model)
        signals.class_prepared.connect(self._connect, weak=False)
        _make_saves_atomic(model)

    def _connect_tree(self, model: Any) -> None:
        self._connect(model)
        for subclass in model.__subclasses__():
            self._connect_tree(subclass)

    def _connect(self, sender: Any, **_: object) -> None:
        if not issubclass(sender, self._model) or sender._meta.abstract:
            return
        # The decorated model or, if that is abstract, the concrete one that inherits from it.
        source = next(
            base
            for base in reversed(sender.__mro__)
            if issubclass(base, self._model) and not base._meta.abstract
        )
        self._sources[sender] = source._meta.concrete_model, self._describe(source)
        _models.append(sender)
        signals.pre_save.connect(self._before_save, sender, weak=False)
        signals.post_save.connect(self._after_save, sender, weak=False)
        # Deleting a multi-table child also sends this signal for its parent.
        if sender._meta.concrete_model is source._meta.concrete_model:
            signals.pre_delete.connect(self._before_delete, sender, weak=False)

    def _describe(self, model: Any) -> ModelEvents:
        meta = model._meta
        columns = [name for field in meta.concrete_fields for name in (field.name, field.attname)]
        while meta.pk in meta.concrete_model._meta.parents.values():
            meta = meta.pk.remote_field.model._meta  # send "id", not "place_ptr_id"
        return ModelEvents(
            model.__name__,
            self._channel,
            keys=[field.attname for field in meta.pk_fields],
            fields=self._fields,
            columns=dict.fromkeys([*columns, "pk"]),
            name=self._name,
        )

    def _before_save(
        self, sender: Any, instance: Any, using: str, *, raw: bool, **_: object
    ) -> None:
        if not raw:
            # A stack, because another receiver may save the instance again.
            outer = getattr(instance._state, self._old, None)
            old = self._read(sender, instance, using, lock=True)
            setattr(instance._state, self._old, (old, outer))

    def _after_save(
        self, sender: Any, instance: Any, using: str, *, raw: bool, **_: object
    ) -> None:
        if not raw:
            old, outer = vars(instance._state).pop(self._old, (None, None))
            if outer is not None:
                setattr(instance._state, self._old, outer)
            with transaction.mark_for_rollback_on_error(using):  # no row without its event
                new = self._read(sender, instance, using, lock=False)
                write_events(using, self._sources[sender][1].list_events(old, new))

    def _before_delete(self, sender: Any, instance: Any, using: str, **_: object) -> None:
        old = self._read(sender, instance, using, lock=True)
        write_events(using, self._sources[sender][1].list_events(old, None))

    def _read(self, sender: Any, instance: Any, using: str, *, lock: bool) -> dict[str, Any] | None:
        model, events = self._sources[sender]
        key = {field.attname: getattr(instance, field.attname) for field in model._meta.pk_fields}
        if None in key.values() and (link := sender._meta.concrete_model._meta.parents.get(model)):
            key = {"pk": getattr(instance, link.attname)}  # a new child of an existing parent
        if any(value is None or hasattr(value, "resolve_expression") for value in key.values()):
            return None
        rows = models.QuerySet(model, using=using).filter(**key).order_by()
        if lock:  # so that concurrent moves each see the channel that the row leaves
            no_key = connections[using].features.has_select_for_no_key_update
            rows = rows.select_for_update(no_key=no_key)
        return next(iter(rows.values(*events.needed)), None)


def _make_saves_atomic(model: Any) -> None:
    own = vars(model).get("save_base")

    @wraps(model.save_base)
    def save_atomically(self: Any, *args: Any, **options: Any) -> Any:
        alias = options.get("using") or router.db_for_write(type(self), instance=self)
        save_base = own.__get__(self) if own else super(model, self).save_base
        with join_transaction(alias):
            return save_base(*args, **options | {"using": alias})

    model.save_base = save_atomically
