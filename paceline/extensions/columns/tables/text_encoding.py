"""Detects the encoding of a text by its letters: UTF-8, UTF-16, or a code page that spreadsheets use."""

from __future__ import annotations

import re
from itertools import combinations

from paceline.errors import ConfigError

# One space-separated group of accented letters per language. A text fits a code page if all of the text's accented
# letters occur in one group.
_WESTERN_ACCENTED_LETTERS = "äöüß áâàãçéêíóôõúü àâæçéèêëîïôœùûü áéíñóúü åäöé æøåé àèéìòù"
_LETTERS_BY_CODE_PAGE = {
    "cp1252": _WESTERN_ACCENTED_LETTERS,
    "mac_roman": _WESTERN_ACCENTED_LETTERS,
    "cp1254": "çğıöşüâîû\u0307",
    "cp1250": "ąćęłńóśźż áčďéěíňóřšťúůýž áäčďéíĺľňóôŕšťúýž áéíóöőúüű ăâîşţ čćđšž",
    "cp1257": "ąčęėįšųūž āčēģīķļņšūž õäöüšž",
    # An alias of cp1252. This entry accepts texts that mix the accented letters of several languages.
    "windows-1252": "áðéíóúýþæö " + _WESTERN_ACCENTED_LETTERS.replace(" ", ""),
}
_NON_LATIN_ENCODINGS = ["cp1251", "cp1253", "cp1255", "cp1256", "gb18030", "big5", "cp932", "cp949"]
_COMMON_SYMBOLS = set("\xa0°§€£µªº²³½«»“”„‘’–—…·•´©®™¡¿×±")
# Only ASCII characters end a word, so the word boundaries are the same in every code page.
_WORD_PATTERN = re.compile(r"(?:\w|[^\x00-\x7f]){1,20}")
_MOJIBAKE_PATTERN = re.compile(r"[^\W\d_a-zA-Z]{5}|[a-z][À-ÖØ-ÞŒ]|[^\W\d_][°§€£²³½«»“”„…•©®™¡¿×±][^\W\d_]|[£³][^\W\d_]")


def detect_encoding(data: bytes, source: str) -> tuple[str, str]:
    """Returns the text's most likely encoding; and if others fit too, a description of all, else "". Raises ConfigError
    if no encoding is likely."""
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        return "utf-16", ""  # spreadsheet programs call this encoding "Unicode text"
    # Count the zero bytes, which occur only in UTF-16 text.
    num_even_zeros = data[:4096:2].count(0)
    num_odd_zeros = data[1:4096:2].count(0)
    if max(num_even_zeros, num_odd_zeros) > len(data[:4096]) // 50 + 8 * min(num_even_zeros, num_odd_zeros):
        return "utf-16-be" if num_even_zeros > num_odd_zeros else "utf-16-le", ""
    try:
        data.decode()
        return "utf-8", ""
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        excerpt = data[max(0, error.start - 999) : error.start + 2**20]
    sample = b"\n".join(re.findall(rb"[^\r\n]*[\x80-\xff][^\r\n]*", excerpt)[:500])[:50_000]
    # Decoded text -> name of the encoding.
    encoding_by_text = _guess_latin_encodings(sample) or _guess_non_latin_encodings(sample)
    first, *alternatives = encoding_by_text.values() or [""]
    candidates = _describe_candidates(encoding_by_text)
    if first == "cp1252" or (first and alternatives in ([], ["windows-1252"])):
        return first, candidates if alternatives else ""
    raise unknown_encoding_error(source, f"line {line:,}", candidates)


def unknown_encoding_error(source: str, place: str, candidates: str) -> ConfigError:
    example = candidates.partition(" ")[0] or "cp1250"
    return ConfigError(
        f"the encoding of {source} is unknown: see {place}",
        why=f"it may be {candidates}" if candidates else "",
        fix=f"save it as UTF-8, or name the encoding: read_table(..., encoding={example!r})",
    )


def _describe_candidates(encoding_by_text: dict[str, str]) -> str:
    """Lists the candidate encodings. Shows how each one decodes the first few words on which they disagree."""
    readings = [[word for word in _WORD_PATTERN.findall(text) if not word.isascii()] for text in encoding_by_text]
    positions = {
        next((index for index, (left, right) in enumerate(zip(*pair, strict=False)) if left != right), 0)
        for pair in combinations(readings, 2)
    } or {0}
    return ", ".join(
        f"{name} ({', '.join(repr(word) for index, word in enumerate(words) if index in positions)})"
        for name, words in zip(encoding_by_text.values(), readings, strict=True)
    )


def _guess_latin_encodings(sample: bytes) -> dict[str, str]:
    encoding_by_text: dict[str, str] = {}
    for name, languages in _LETTERS_BY_CODE_PAGE.items():
        text = sample.decode(name, "replace")
        letters = {letter for letter in text.lower() if letter > "\x7f"} - _COMMON_SYMBOLS
        if any(letters <= set(language) for language in languages.split()) and not _MOJIBAKE_PATTERN.search(text):
            encoding_by_text.setdefault(text, name)
    return encoding_by_text


def _guess_non_latin_encodings(sample: bytes) -> dict[str, str]:
    """Tries the encodings of Cyrillic, Greek, Hebrew, Arabic, Chinese, Japanese and Korean on ``sample``. Returns
    decoded text -> encoding name for those that fit best."""
    from charset_normalizer import from_bytes

    candidates = [
        candidate
        for candidate in from_bytes(sample, cp_isolation=_NON_LATIN_ENCODINGS)
        if not re.search("[\uff61-\uff9f]", str(candidate))
    ]
    best = [
        candidate
        for candidate in candidates
        if candidate.chaos - candidate.coherence == candidates[0].chaos - candidates[0].coherence
    ]
    return {str(candidate): candidate.encoding for candidate in best}
