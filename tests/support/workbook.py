"""Makes small Excel workbooks."""

from __future__ import annotations

import io
import zipfile


def workbook(
    *, hidden: str = "", calculates: bool = False, merged: str = "", strays: str = "", **sheets: list[list[str | float]]
) -> bytes:
    """Returns a minimal Excel workbook with these rows by sheet. ``hidden``: a hidden sheet. ``calculates``: the file
    asks Excel to calculate its formulas. ``merged``: the merged cells of each sheet, such as "A2:A3 B1:C1".
    ``strays``: further cells of the last sheet, such as "Z99 XFD1048576"; each holds 7.

    "=A1*2" is a formula that has no result yet, "=A1*2 -> 6" one with a result.
    """
    main = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
    related = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    package = "http://schemas.openxmlformats.org/package/2006"
    states = ("visible", "hidden")
    names = "".join(
        f'<sheet name="{name}" sheetId="{at}" r:id="r{at}" state="{states[name == hidden]}"/>'
        for at, name in enumerate(sheets, 1)
    )
    links = "".join(
        f'<Relationship Id="r{at}" Type="{related}/worksheet" Target="worksheets/{at}.xml"/>'
        for at in range(1, len(sheets) + 1)
    )
    calculation = '<calcPr fullCalcOnLoad="1"/>' if calculates else ""
    parts = {
        "_rels/.rels": f'<Relationships xmlns="{package}/relationships"><Relationship Id="r" '
        f'Type="{related}/officeDocument" Target="xl/workbook.xml"/></Relationships>',
        "[Content_Types].xml": f'<Types xmlns="{package}/content-types"/>',
        "xl/workbook.xml": f'<workbook xmlns="{main}" xmlns:r="{related}"><sheets>{names}</sheets>{calculation}'
        "</workbook>",
        "xl/_rels/workbook.xml.rels": f'<Relationships xmlns="{package}/relationships">{links}</Relationships>',
    }
    ranges = "".join(f'<mergeCell ref="{cells}"/>' for cells in merged.split())
    merges = f"<mergeCells>{ranges}</mergeCells>" if merged else ""
    for at, rows in enumerate(sheets.values(), 1):
        lines = "".join(
            f"<row>{''.join(_cell(f'{chr(65 + column)}{line}', cell) for column, cell in enumerate(row))}</row>"
            for line, row in enumerate(rows, 1)
        )
        if at == len(sheets):
            lines += "".join(f"<row>{_cell(reference, 7)}</row>" for reference in strays.split())
        parts[f"xl/worksheets/{at}.xml"] = (
            f'<worksheet xmlns="{main}"><sheetData>{lines}</sheetData>{merges}</worksheet>'
        )
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        for name, text in parts.items():
            archive.writestr(name, text)
    return data.getvalue()


def _cell(reference: str, cell: str | float) -> str:
    if not isinstance(cell, str):
        return f'<c r="{reference}"><v>{cell}</v></c>'
    if cell.startswith("="):
        formula, _, result = cell[1:].partition(" -> ")
        return f'<c r="{reference}"><f>{formula}</f>{f"<v>{result}</v>" * bool(result)}</c>'
    return f'<c r="{reference}" t="inlineStr"><is><t>{cell}</t></is></c>'
