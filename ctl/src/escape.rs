//! Makes untrusted text safe to print on a terminal.

/// Escapes control characters as `\u001b` and so on, because names, reasons and device output are untrusted. The
/// escapes are also valid in JSON strings.
pub fn escape_control(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && !matches!(c, '\n' | '\t') {
            escaped.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            escaped.push(c);
        }
    }
    escaped
}
