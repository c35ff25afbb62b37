//! Parses the value of an integer parameter, as the server does.

/// Returns the value of an integer without a unit, or `None` if it is invalid or does not fit `T`. PostgreSQL reads
/// `0x20` as hexadecimal and `030` as octal, and rounds `1.5` and `1e2`.
#[must_use]
pub fn parse_integer<T: TryFrom<i64>>(value: &str) -> Option<T> {
    let value = value.trim();
    let (sign, digits) = match value.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, value.strip_prefix('+').unwrap_or(value)),
    };
    let in_radix = |digits: &str, radix| {
        let is_plain = digits.chars().all(|c| c.is_digit(radix));
        i64::from_str_radix(digits, radix).ok().filter(|_| is_plain)
    };
    let magnitude = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => in_radix(&digits[2..], 16)?,
        [b'0'..=b'9' | b'.', ..] if digits.contains(['.', 'e', 'E']) => {
            let rounded = digits.parse::<f64>().ok()?.round_ties_even();
            (rounded <= f64::from(i32::MAX)).then_some(rounded as i64)?
        }
        [b'0', ..] => in_radix(digits, 8)?,
        _ => in_radix(digits, 10)?,
    };
    T::try_from(sign * magnitude).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_notation_of_the_server_is_read() {
        for (text, expected) in [
            ("150", 150),
            (" +150 ", 150),
            ("-1", -1),
            ("0", 0),
            ("0x96", 150),
            ("0X1e", 30),
            ("030", 24),
            ("1e2", 100),
            ("2.5", 2),
            ("3.5", 4),
        ] {
            assert_eq!(parse_integer(text), Some(expected), "{text}");
        }
        for text in ["", "08", "0x", "0x-1", "--1", "1e99", "inf", "1MB", "1 2", "-1"] {
            assert_eq!(parse_integer::<u32>(text), None, "{text}");
        }
    }
}
