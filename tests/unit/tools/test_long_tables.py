"""Long tables are printed without rich's slow layout."""

from rich.table import Table

from corfu.tools.cli.common.tables import name_cell, plain_table, table_console


def test_long_table_has_the_lines_of_a_short_one_without_its_layout(capsys, monkeypatch):
    def lines(count):
        table = plain_table("name", "lag>", "state")
        for _ in range(count):
            table.add_row(name_cell("[b]組\x1b"), "12,345", "[red]down[/red]")
            table.add_row("a\x1b", "1", "")
        table_console().print(table)
        return [line.rstrip() for line in capsys.readouterr().out.splitlines()]

    heading, *rows = lines(1)
    monkeypatch.delattr(Table, "__rich_console__")
    assert lines(300) == [heading, *rows * 300]


def test_ipv6_address_is_not_taken_for_markup(capsys):
    table = plain_table("address")
    table.add_row("[fd00::2]:9710")
    table_console().print(table, "note: unit 2, at [fd00::2]:9710, left the layout")
    assert capsys.readouterr().out.count("[fd00::2]:9710") == 2
