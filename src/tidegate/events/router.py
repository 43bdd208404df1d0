"""Which transports an event goes through, by its type. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import replace

from tidegate.config.events import Route
from tidegate.errors import InvalidConfig, NoRouteMatched, TransportNotFound, TxRequired
from tidegate.events.envelope import DLQ_PREFIX
from tidegate.events.patterns import Pattern, is_pattern

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from tidegate.events.capabilities import Capabilities

__all__ = ["Route", "Router", "Way"]

_DEFAULT: Final = "default_transport"
_MAX_REMEMBERED: Final = 4096


class Way(Struct, frozen=True, kw_only=True):
    """Where the events of one type go."""

    rule: str
    """The pattern of the rule that says so, or ``default_transport``."""
    transports: tuple[str, ...]
    """What the rule names."""
    publish: tuple[str, ...]
    """What a publish hands the event to, in this order: to a relaying transport alone, if the rule
    names one, else to all."""
    transactional: tuple[str, ...]
    """What a publish in a transaction hands it to; empty if that is not possible."""
    relay: str | None
    """The transport that keeps the event first, and relays it: the outbox."""
    relayed: tuple[str, ...]
    """What that one relays it to."""
    subscribe: str | None
    """What its subscribers are attached to: the most durable transport that delivers it."""
    channel: tuple[str, ...] = ()
    """Channel templates for events that declare none."""


class Router:
    """Finds the way of each event type: the first rule that matches counts, else the default.

    The type of an event that was given up goes the way of its own type.

    Attributes:
        warnings: sentences about what is allowed and most likely not meant.

    Args:
        routes: the rules.
        default: the transport of types that no rule matches.
        transports: the capabilities of each transport, by name.
        relays: the transports that relay to others, each with its sink: where it relays to if the
            rule names nobody else.

    Raises:
        InvalidConfig: a pattern is malformed; a rule names no transport, one twice or two that
            relay; a sink is the relay itself or only publishes.
        TransportNotFound: a name is that of no transport.
    """

    def __init__(
        self,
        routes: Sequence[Route],
        default: str,
        transports: Mapping[str, Capabilities],
        relays: Mapping[str, str] | None = None,
    ) -> None:
        self._transports = transports
        self._relays = relays or {}
        self._default = self._way(_DEFAULT, (default,))
        self._rules = [(Pattern(one.pattern), self._rule_of(one)) for one in routes]
        self._found: dict[str, Way] = {}
        self.warnings = [*self._shadowed(), *self._forgetful()]

    @property
    def ways(self) -> list[Way]:
        """The way of each rule, in their order, and that of all other types."""
        return [*(way for _, way in self._rules), self._default]

    def way(self, event_type: str) -> Way:
        """The way of an event type."""
        way = self._found.get(event_type)
        if way is None:
            plain = event_type.removeprefix(DLQ_PREFIX)
            rules = (way for pattern, way in self._rules if pattern.matches(plain))
            way = next(rules, self._default)
            if len(self._found) >= _MAX_REMEMBERED:
                self._found.clear()  # types that are made up without end
            self._found[event_type] = way
        return way

    def for_publish(self, event_type: str, *, transactional: bool = False) -> tuple[str, ...]:
        """The transports to hand an event to, in order.

        Args:
            event_type: its type.
            transactional: whether it is published in a transaction.

        Raises:
            TxRequired: none of them takes part in a transaction.
        """
        way = self._found.get(event_type) or self.way(event_type)
        if not transactional:
            return way.publish
        if not way.transactional:
            named = ", ".join(way.transports)
            raise TxRequired(event_type, f"its route has no transactional transport, only {named}")
        return way.transactional

    def for_subscribe(self, wanted: str) -> tuple[str, ...]:
        """The transports that deliver an event type: one; or those that match a pattern.

        A pattern can need several. What each of them delivers of it is what has its way there:
        `Way.subscribe` says it of each type, so that no event comes twice.

        Raises:
            NoRouteMatched: all of them only publish.
            InvalidConfig: the pattern is malformed.
        """
        ways = self._ways_of(Pattern(wanted)) if is_pattern(wanted) else [self.way(wanted)]
        found = dict.fromkeys(way.subscribe for way in ways if way.subscribe is not None)
        if not found:
            named = ", ".join(dict.fromkeys(name for way in ways for name in way.transports))
            problem = f"{named} can be published to, and not subscribed to; add one that can be"
            raise NoRouteMatched(wanted, problem)
        return tuple(found)

    def _ways_of(self, wanted: Pattern) -> list[Way]:
        ways: list[Way] = []
        plain = wanted.without_dlq()
        for pattern, way in self._rules:
            if pattern.overlaps(plain):
                ways.append(way)
            if pattern.covers(plain):
                return ways
        return [*ways, self._default]

    def _rule_of(self, route: Route) -> Way:
        names = route.transports
        where = f"the route of {route.pattern!a}"
        if isinstance(names, str):
            raise InvalidConfig(f"{where}: transports is a list of names, not one text")
        if not names:
            raise InvalidConfig(f"{where} names no transport")
        if len(set(names)) < len(names):
            raise InvalidConfig(f"{where} names a transport twice: {', '.join(names)}")
        channel = (route.channel,) if isinstance(route.channel, str) else tuple(route.channel)
        return replace(self._way(route.pattern, tuple(names), where), channel=channel)

    def _way(self, rule: str, names: tuple[str, ...], where: str = _DEFAULT) -> Way:
        for name in names:
            self._known(name, where)
        relays = [name for name in names if name in self._relays]
        if len(relays) > 1:
            raise InvalidConfig(f"the route of {rule!a} has two that relay: {', '.join(relays)}")
        relay = relays[0] if relays else None
        others = tuple(name for name in names if name != relay)
        if relay is not None:
            others = others or (self._sink(relay),)
        publish = others if relay is None else (relay,)
        return Way(
            rule=rule,
            transports=names,
            publish=publish,
            transactional=tuple(one for one in publish if self._transports[one].transactional),
            relay=relay,
            relayed=() if relay is None else others,
            subscribe=self._most_durable(others),
        )

    def _known(self, name: str, where: str) -> Capabilities:
        if name not in self._transports:
            raise TransportNotFound(name, sorted(self._transports), where)
        return self._transports[name]

    def _sink(self, relay: str) -> str:
        sink = self._relays[relay]
        if sink == relay:
            raise InvalidConfig(f"the sink of {relay} is {relay} itself; name another transport")
        if self._known(sink, f"the sink of {relay}").publish_only:
            raise InvalidConfig(
                f"the sink of {relay} is {sink}, which nobody can subscribe to; name another "
                "transport, or name it in the route"
            )
        return sink

    def _most_durable(self, names: tuple[str, ...]) -> str | None:
        able = [name for name in names if not self._transports[name].publish_only]

        def rank(name: str) -> tuple[bool, bool]:
            has = self._transports[name]
            return has.durable, has.at_least_once

        return max(able, key=rank, default=None)

    def _shadowed(self) -> list[str]:
        found = []
        for index, (later, _) in enumerate(self._rules):
            if later.without_dlq() is not later:
                found.append(
                    f"the route of {later.text!a} is never used: an event that was given up goes "
                    "the way of its own type"
                )
            for earlier, _ in self._rules[:index]:
                if earlier.covers(later):
                    found.append(
                        f"the route of {later.text!a} is never used: {earlier.text!a} stands "
                        "before it and matches all that it does"
                    )
                    break
        return found

    def _forgetful(self) -> list[str]:
        lossy = {
            (way.relay, name)
            for way in self.ways
            if way.relay is not None and way.transports == (way.relay,)
            for name in way.relayed
            if not self._transports[name].durable
        }
        return [
            f"the sink of {relay} is {name}, which forgets what it has when the process ends"
            for relay, name in sorted(lossy)
        ]
