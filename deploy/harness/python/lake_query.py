"""Runs SQL in DuckDB for the tests of the files sink.

Each input line is a JSON string with SQL. Each output line is a JSON object with either "error" or
"rows", whose values are DuckDB's text or null.
"""

import json
import sys

import duckdb


def main() -> None:
    connection = duckdb.connect(
        config={
            "autoinstall_known_extensions": False,
            "autoload_known_extensions": False,
            "threads": 2,
        }
    )
    connection.execute("SET TimeZone = 'UTC'")
    # DuckDB draws it on standard output once a query has run for two seconds.
    connection.execute("SET enable_progress_bar = false")
    for line in sys.stdin:
        try:
            rows = (
                connection.sql(json.loads(line))
                .project("COLUMNS(*)::VARCHAR")
                .fetchall()
            )
            print(json.dumps({"rows": rows}), flush=True)
        except duckdb.Error as error:
            print(json.dumps({"error": str(error)}), flush=True)


if __name__ == "__main__":
    main()
