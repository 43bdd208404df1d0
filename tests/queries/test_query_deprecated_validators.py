"""pydantic 2 still runs the validators of pydantic 1, so they can mask a value."""

import warnings

import pydantic
import pytest

from tests.queries import query_models

site = query_models.site

with warnings.catch_warnings():
    warnings.simplefilter("ignore", pydantic.PydanticDeprecatedSince20)

    class MaskedField(pydantic.BaseModel):
        card: str

        @pydantic.validator("card")
        @classmethod
        def mask(cls, card):
            return card[-4:]

    class MaskedRoot(pydantic.BaseModel):
        card: str

        @pydantic.root_validator(skip_on_failure=True)
        @classmethod
        def mask(cls, values):
            return {"card": values["card"][-4:]}


class Inherited(MaskedField):
    pass


@pytest.mark.parametrize("model", [MaskedField, MaskedRoot, Inherited])
def test_a_deprecated_validator_masks_its_field(site, model):
    assert site.evaluate(model, lambda: {"card": "1111222233334444"}) == {"card": "4444"}
