"""Tells schemathesis what a valid request needs and a description cannot express."""

import json
import os
from uuid import uuid4

import schemathesis
from hypothesis import strategies

KNOWN_IDS = json.loads(os.environ["KNOWN_IDS"])

schemathesis.openapi.format("iso-4217", strategies.sampled_from(["EUR", "JPY", "KWD", "USD"]))


@schemathesis.hook
def before_call(context, case, kwargs):
    if case.meta is None or not case.meta.generation.mode.is_positive:
        return
    for parameters in (case.path_parameters, case.query):
        parameters.update({name: id for name, id in KNOWN_IDS.items() if name in parameters})
    # A key belongs to one request.
    if "idempotency-key" in case.headers:
        case.headers["idempotency-key"] = str(uuid4())
    case.body = with_integers(case.body)


def with_integers(value):
    """JSON Schema takes 100.0 for an integer, and the services do not."""
    if isinstance(value, dict):
        return {name: with_integers(field) for name, field in value.items()}
    if isinstance(value, list):
        return [with_integers(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value
