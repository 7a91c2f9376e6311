//! The JSON text of record fields. The Python fallback is in `tools/cli/data/record_json.py`.

const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/// The Unix time of the last second of the year 9999.
const SECONDS_MAX: f64 = 253_402_300_799.0;

/// Appends a number in decimal, padded with zeros to at least `width` digits, from 1 to 20.
pub fn push_number(out: &mut Vec<u8>, mut number: u64, width: usize) {
    let (mut digits, mut at) = ([b'0'; 20], 20);
    while number > 0 {
        at -= 1;
        digits[at] += (number % 10) as u8;
        number /= 10;
    }
    out.extend_from_slice(&digits[at.min(20 - width)..]);
}

/// Returns true for the characters that a terminal may act on: C0, DEL, C1, the line and paragraph
/// separators, and the bidirectional controls.
fn is_control(character: char) -> bool {
    matches!(
        u32::from(character),
        ..0x20 | 0x7F..=0x9F | 0x61C | 0x200E | 0x200F | 0x2028..=0x202E | 0x2066..=0x2069
    )
}

/// Appends text as a JSON string.
pub fn push_string(out: &mut Vec<u8>, text: &str) {
    let is_plain = |byte: u8| (0x20..0x7F).contains(&byte) & (byte != b'"') & (byte != b'\\');
    out.push(b'"');
    let mut copied = 0;
    // This check has no early exit, so that the compiler can vectorize it.
    if !text.bytes().fold(true, |all, byte| all & is_plain(byte)) {
        for (at, character) in text.char_indices() {
            if character == '"' || character == '\\' || is_control(character) {
                out.extend_from_slice(&text.as_bytes()[copied..at]);
                push_escape(out, character);
                copied = at + character.len_utf8();
            }
        }
    }
    out.extend_from_slice(&text.as_bytes()[copied..]);
    out.push(b'"');
}

fn push_escape(out: &mut Vec<u8>, character: char) {
    let letter = match character {
        '"' | '\\' => character as u8,
        '\x08' => b'b',
        '\x0C' => b'f',
        '\n' => b'n',
        '\r' => b'r',
        '\t' => b't',
        _ => b'u',
    };
    out.extend([b'\\', letter]);
    if letter == b'u' {
        out.extend(
            [12, 8, 4, 0].map(|shift| b"0123456789abcdef"[character as usize >> shift & 15]),
        );
    }
}

/// Appends a member called `name` if the value is null or UTF-8, and otherwise one called
/// `binary_name` with the value in base64.
pub fn push_field(out: &mut Vec<u8>, name: &str, binary_name: &str, value: Option<&[u8]>) {
    let text = value.map(|bytes| std::str::from_utf8(bytes).map_err(|_| bytes));
    out.push(b'"');
    out.extend_from_slice(if matches!(text, Some(Err(_))) { binary_name } else { name }.as_bytes());
    out.extend_from_slice(b"\": ");
    match text {
        None => out.extend_from_slice(b"null"),
        Some(Ok(text)) => push_string(out, text),
        Some(Err(bytes)) => push_base64(out, bytes),
    }
}

fn push_base64(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'"');
    for group in bytes.chunks(3) {
        let byte = |at| usize::from(group.get(at).copied().unwrap_or(0));
        let bits = byte(0) << 16 | byte(1) << 8 | byte(2);
        let mut digits = [18, 12, 6, 0].map(|shift| BASE64[bits >> shift & 63]);
        digits[group.len() + 1..].fill(b'=');
        out.extend(digits);
    }
    out.push(b'"');
}

/// Appends a Unix time as ISO 8601 in UTC. Returns None unless it is in the years 1970 to 9999.
pub fn push_time(out: &mut Vec<u8>, seconds: f64) -> Option<()> {
    if !(0.0..SECONDS_MAX).contains(&seconds) {
        return None;
    }
    // Round as Python's `datetime.fromtimestamp` does.
    let us = seconds as u64 * 1_000_000 + (seconds.fract() * 1e6).round_ties_even() as u64;
    let second = us / 1_000_000;
    let (year, month, day) = date_of(second / 86_400);
    for (number, width, after) in [
        (year, 4, b'-'),
        (month, 2, b'-'),
        (day, 2, b'T'),
        (second / 3600 % 24, 2, b':'),
        (second / 60 % 60, 2, b':'),
        (second % 60, 2, b'.'),
        (us % 1_000_000, 6, b'Z'),
    ] {
        push_number(out, number, width);
        out.push(after);
    }
    Some(())
}

/// Returns the Gregorian year, month and day of a number of days since 1970.
fn date_of(unix_days: u64) -> (u64, u64, u64) {
    // Count from 1 March of the year 0, so that a leap day is the last day of its year. A century
    // then averages 146,097 / 4 days, a year within it 1,461 / 4, and a month 153 / 5.
    let quarter_days = 4 * (unix_days + 719_468) + 3;
    let (century, in_century) = (quarter_days / 146_097, (quarter_days % 146_097) | 3);
    let (year, in_year) = (100 * century + in_century / 1461, in_century % 1461 / 4);
    let (months, day) = ((5 * in_year + 2) / 153, (5 * in_year + 2) % 153 / 5 + 1);
    if months < 10 { (year, months + 3, day) } else { (year + 1, months - 9, day) }
}
