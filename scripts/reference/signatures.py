"""Format the signatures of functions, classes and attributes as Python code."""

from griffe import (
    Attribute,
    Class,
    Expr,
    ExprCall,
    ExprName,
    ExprSubscript,
    ExprTuple,
    Function,
    Parameter,
    ParameterKind,
)

LINE_LENGTH = 88
MAX_VALUE_LENGTH = 200
# These change how a function is called. Other decorators are details of its implementation.
SHOWN_DECORATORS = {"classmethod", "staticmethod", "contextmanager", "asynccontextmanager"}
STARS = {ParameterKind.var_positional: "*", ParameterKind.var_keyword: "**"}


def format_default(value: str | Expr, owner: Function | Attribute) -> str:
    """Replace the name of a constant with its value, which the reader could not look up."""
    if isinstance(value, ExprName):
        try:
            constant = owner.modules_collection[value.canonical_path]
        except KeyError:
            return str(value)  # a builtin, or a name of another library
        if constant.is_attribute:
            # The name of a sentinel, such as `NO_TX`, says more than the call that creates it.
            is_sentinel = isinstance(constant.value, ExprCall) and not value.name.startswith("_")
            if not is_sentinel:
                return format_default(constant.value, owner)
    return str(value) if len(str(value)) <= MAX_VALUE_LENGTH else "..."


def strip_metadata(annotation: str | Expr) -> str | Expr:
    """Reduce `Annotated[int, ...]` to `int`."""
    match annotation:
        case ExprSubscript(left=ExprName(name="Annotated"), slice=ExprTuple(elements=elements)):
            return elements[0]
    return annotation


def format_variable(name: str, annotation: str | Expr | None, default: str | None) -> str:
    text = f"{name}: {strip_metadata(annotation)}" if annotation else name
    return text if default is None else f"{text} = {default}"


def omit_internal(parameters: list[Parameter], hidden: list[str]) -> list[Parameter]:
    """Leave out the optional parameters that are private or `hidden`."""
    shown = []
    for parameter in parameters:
        is_internal = parameter.name.startswith("_") or parameter.name in hidden
        if not is_internal or parameter.default is None:
            shown.append(parameter)
    return shown


def format_parameters(parameters: list[Parameter], owner: Function) -> list[str]:
    texts: list[str] = []
    for parameter in parameters:
        has_star = any(text.startswith("*") for text in texts)
        if parameter.kind is ParameterKind.keyword_only and not has_star:
            texts.append("*")
        stars = STARS.get(parameter.kind or ParameterKind.positional_or_keyword, "")
        default = None
        if parameter.default is not None and not stars:
            default = format_default(parameter.default, owner)
        texts.append(format_variable(stars + parameter.name, parameter.annotation, default))
    positional_only = [item for item in parameters if item.kind is ParameterKind.positional_only]
    if positional_only:
        texts.insert(len(positional_only), "/")
    return texts


def format_call(head: str, parameters: list[str], tail: str = "") -> str:
    line = f"{head}({', '.join(parameters)}){tail}"
    if len(line) <= LINE_LENGTH:
        return line
    return "\n".join([f"{head}(", *(f"    {text}," for text in parameters), f"){tail}"])


def format_function(function: Function, name: str, hidden: list[str]) -> str:
    decorators = [item.callable_path.rpartition(".")[2] for item in function.decorators]
    lines = [f"@{decorator}" for decorator in decorators if decorator in SHOWN_DECORATORS]
    parameters = omit_internal(list(function.parameters), hidden)
    if isinstance(function.parent, Class) and "staticmethod" not in decorators:
        del parameters[0]  # self or cls
    keyword = "async def" if "async" in function.labels else "def"
    returns = f" -> {function.returns}" if function.returns else ""
    call = format_call(f"{keyword} {name}", format_parameters(parameters, function), returns)
    return "\n".join([*lines, call])


def format_attribute(attribute: Attribute) -> str:
    """Format a property, a constant or a field. A value that `__init__` assigns is left out."""
    if str(attribute.value).startswith("staticmethod("):
        return f"{attribute.name}(...)"  # a function that another function has built
    default = None
    if attribute.value is not None and attribute.labels & {"class-attribute", "module-attribute"}:
        default = format_default(attribute.value, attribute)
    return format_variable(attribute.name, attribute.annotation, default)


def list_fields(cls: Class) -> list[Attribute]:
    """Return the fields of a struct or a named tuple, for which griffe creates no `__init__`."""
    lineage = [*reversed(cls.mro()), cls]
    bases = {str(base).rpartition(".")[2] for ancestor in lineage for base in ancestor.bases}
    if not bases & {"Struct", "NamedTuple", "TypedDict"}:
        return []
    fields = {}
    for ancestor in lineage:
        for attribute in ancestor.attributes.values():
            is_field = attribute.annotation and "instance-attribute" in attribute.labels
            if is_field and not attribute.name.startswith("_") and not attribute.is_alias:
                fields[attribute.name] = attribute
    return list(fields.values())


def find_constructor(cls: Class) -> Function | None:
    for ancestor in [cls, *cls.mro()]:
        constructor = ancestor.members.get("__init__")
        if isinstance(constructor, Function):
            return constructor
    return None


def format_class(cls: Class, name: str, hidden: list[str]) -> str:
    """Format the call that creates an instance."""
    if constructor := find_constructor(cls):
        parameters = omit_internal(list(constructor.parameters)[1:], hidden)
        return format_call(name, format_parameters(parameters, constructor))
    fields = [format_attribute(field) for field in list_fields(cls) if field.name not in hidden]
    if not fields:
        return ""
    if cls.keywords.get("kw_only") == "True":
        fields.insert(0, "*")
    return format_call(name, fields)
