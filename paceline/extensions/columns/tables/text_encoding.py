"""Detects the encoding of a text by its letters: UTF-8, UTF-16, or a code page that spreadsheets use."""

from __future__ import annotations

import re
import warnings

from paceline.errors import ConfigError

# The accented letters of several languages, separated by spaces. A text fits a code page if a single language has all
# accented letters of the text.
_WESTERN = "äöüß áâàãçéêíóôõúü àâæçéèêëîïôœùûü áéíñóúü åäöé æøåé àèéìòù"
_CODE_PAGES = {
    "cp1252": _WESTERN,
    "mac_roman": _WESTERN,
    "cp1254": "çğıöşüâîû\u0307",
    "cp1250": "ąćęłńóśźż áčďéěíňóřšťúůýž áäčďéíĺľňóôŕšťúýž áéíóöőúüű ăâîşţ čćđšž",
    "cp1257": "ąčęėįšųūž āčēģīķļņšūž õäöüšž",
    # An alias of cp1252. This entry accepts texts that mix the accented letters of several languages.
    "windows-1252": "áðéíóúýþæö " + _WESTERN.replace(" ", ""),
}
_OTHER_SCRIPTS = ["cp1251", "cp1253", "cp1255", "cp1256", "gb18030", "big5", "cp932", "cp949"]
_SIGNS = set("\xa0°§€£µªº²³½«»“”„‘’–—…·•´©®™¡¿×±")
_NO_WORD = re.compile(r"[^\W\d_a-zA-Z]{5}|[a-z][À-ÖØ-ÞŒ]|[^\W\d_][°§€£²³½«»“”„…•©®™¡¿×±][^\W\d_]|[£³][^\W\d_]")


def encoding_of(data: bytes, source: str) -> str:
    """Returns the text's encoding. Warns if another encoding also fits. Raises ConfigError if no encoding fits."""
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        return "utf-16"  # spreadsheet programs call this encoding "Unicode text"
    low, high = data[:4096:2].count(0), data[1:4096:2].count(0)  # counts zero bytes, which only UTF-16 text has
    if max(low, high) > len(data[:4096]) // 50 + 8 * min(low, high):
        return "utf-16-be" if low > high else "utf-16-le"
    try:
        data.decode()
        return "utf-8"
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        near = data[max(0, error.start - 999) : error.start + 2**20]
    sample = b"\n".join(re.findall(rb"[^\r\n]*[\x80-\xff][^\r\n]*", near)[:500])[:50_000]
    found = _by_letters(sample) or _by_script(sample)  # decoded text -> name of the encoding
    first, *others = found.values() or [""]
    ways = ", ".join(f"{name} ({_accented(text)!r})" for text, name in found.items())
    if first == "cp1252" or (first and others in ([], ["windows-1252"])):
        if others or first not in _CODE_PAGES:
            what = f"{source} is read as {ways}: if the first is wrong, name the encoding"
            warnings.warn(what, stacklevel=5)  # shows the script's line that calls read_table
        return first
    raise ConfigError(
        f"the encoding of {source} is unknown: see line {line:,}",
        why=f"it may be {ways}" if ways else "",
        fix="save it as UTF-8, or name the encoding: read_table(..., encoding='cp1250')",
    )


def _accented(text: str) -> str:
    """Returns the first word with a letter that is not ASCII."""
    found = re.search(r"\w*[^\W\x00-\x7f]\w*", text)
    return found[0][:20] if found else ""


def _by_letters(sample: bytes) -> dict[str, str]:
    found: dict[str, str] = {}
    for name, languages in _CODE_PAGES.items():
        text = sample.decode(name, "replace")
        letters = {letter for letter in text.lower() if letter > "\x7f"} - _SIGNS
        if any(letters <= set(language) for language in languages.split()) and not _NO_WORD.search(text):
            found.setdefault(text, name)
    return found


def _by_script(sample: bytes) -> dict[str, str]:
    """Tries the encodings of Cyrillic, Greek, Hebrew, Arabic, Chinese, Japanese and Korean on ``sample``. Returns
    decoded text -> encoding name for those that fit best."""
    from charset_normalizer import from_bytes

    ways = [
        way for way in from_bytes(sample, cp_isolation=_OTHER_SCRIPTS) if not re.search("[\uff61-\uff9f]", str(way))
    ]
    best = [way for way in ways if way.chaos - way.coherence == ways[0].chaos - ways[0].coherence]
    return {str(way): way.encoding for way in best}
