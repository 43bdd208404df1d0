"""Django's test runner, with a report of each test for test_writes.py."""

import json
from pathlib import Path

from django.test.runner import DiscoverRunner
from django.test.utils import iter_test_cases


class ReportingRunner(DiscoverRunner):
    def run_suite(self, suite, **options):
        """Write each test's id and tracebacks to report.json."""
        report = {test.id(): [] for test in iter_test_cases(suite)}
        result = super().run_suite(suite, **options)
        not_passed = result.errors + result.failures + result.skipped + result.expectedFailures
        not_passed += [(test, "unexpected success") for test in result.unexpectedSuccesses]
        for test, traceback in not_passed:
            name = getattr(test, "test_case", test).id()  # a subtest counts for its test
            # A failure outside any test, as in setUpClass, counts for all.
            for affected in [name] if name in report else report:
                report[affected].append(traceback)
        Path("report.json").write_text(json.dumps(report))
        return result

    def suite_result(self, suite, result, **options):
        return 0  # the exit status only tells whether the report is complete
