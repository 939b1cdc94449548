"""Runs the conformance cases of the CEL specification, which the npm package `@bufbuild/cel-spec` distributes."""

import json
import re
import subprocess
from base64 import b64decode

import pytest

from replication.policy.cel import Expression, ExpressionError, Variable, bind

FILES = "basic comparisons conversions fields fp_math integer_math lists logic macros parse plumbing string timestamps"
NEEDS_MESSAGES = re.compile(r"TestAllTypes|google\.protobuf\.")
"""Rules read JSON, so they have no protobuf messages."""

REFUSED_AT_LOAD = re.compile(r"^(x|f_unknown.*|a\.\w+\(\)) \|\| true$|\.`")
"""Unknown names, and the optional syntax for a quoted field."""

DEVIATING_OPERATORS = {
    "comparisons/eq_map_mixed_type_numbers",
    "fields/map_key_mixed_numbers_double_key",
    "fields/map_key_mixed_numbers_int_key",
    "fields/map_key_mixed_numbers_uint_key",
    "fields/map_value_repeat_key",
    "fields/mixed_numbers_and_keys_absent",
    "fields/mixed_numbers_and_keys_present",
    "integer_math/int64_min_negate",
    "integer_math/unary_minus_not_bool",
    "lists/zero_based_double",
    "timestamps/add_time_to_duration",
    "timestamps/sub_time_duration_over",
    "timestamps/sub_time_duration_under",
}
"""The cases that the engine's operators fail, as `policy-variables.md` lists them. An operator cannot be replaced."""


def plain(value):
    [(kind, content)] = value.items()
    return {
        "int64Value": int,
        "uint64Value": int,
        "doubleValue": float,
        "bytesValue": b64decode,
        "nullValue": lambda _: None,
        "listValue": lambda items: [plain(item) for item in items.get("values", [])],
        "mapValue": lambda items: {plain(item["key"]): plain(item["value"]) for item in items.get("entries", [])},
    }.get(kind, lambda same: same)(content)


def result_of(source, variables):
    try:
        return Expression(source, [Variable(name, "dyn", "") for name in variables]).value(bind(variables))
    except (ExpressionError, LookupError):
        return "an error"


def test_rules_pass_the_conformance_cases_of_every_function_and_macro(node_modules, program):
    module = (node_modules / "@bufbuild/cel-spec/dist/esm/testdata/conformance.js").as_uri()
    script = f"import {{ tests }} from {json.dumps(module)}; console.log(JSON.stringify(tests.suites))"
    suites = json.loads(subprocess.check_output([program("node"), "--input-type=module", "-e", script]))
    cases = [
        (f"{file['name']}/{test['original']['name']}", test["original"])
        for file in suites
        if file["name"] in FILES.split()
        for section in file["suites"]
        for test in section.get("tests", [])
        if not NEEDS_MESSAGES.search(json.dumps(test["original"]))
        and not any("." in name for name in test["original"].get("bindings", {}))
    ]
    failed = {}
    for name, case in cases:
        expected = "an error" if "evalError" in case else plain(case.get("value", {"boolValue": True}))
        actual = result_of(case["expr"], {key: plain(item["value"]) for key, item in case.get("bindings", {}).items()})
        if REFUSED_AT_LOAD.search(case["expr"]):
            with pytest.raises(ExpressionError):
                Expression(case["expr"], [Variable("a", "dyn", "")])
        elif (type(actual), actual) != (type(expected), expected):
            failed[name] = f"{case['expr']} is {actual!r}, not {expected!r}"
    assert len(cases) > 1000
    assert failed.keys() == DEVIATING_OPERATORS, failed
