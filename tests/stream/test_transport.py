from tests.stream.driver import make_scope
from tidegate.stream.transport import transport_of


def test_transport_extension_lookup():
    offered = {"reset": None, "buffered": None, "flush": None, "hold": None}
    assert transport_of(make_scope()) is None
    assert transport_of(make_scope(extensions=None)) is None
    assert transport_of(make_scope(extensions={})) is None
    assert transport_of(make_scope(extensions={"tidegate.transport": offered})) is offered
