//! Prints the demo's progress.

use std::time::Duration;

pub fn print_step(text: &str) {
    println!("\n{text}");
}

pub fn print_detail(text: &str) {
    println!("    {text}");
}

pub fn print_quoted(text: &str) {
    for line in text.lines() {
        println!("    | {line}");
    }
}

pub fn ms(duration: Duration) -> String {
    format!("{} ms", duration.as_millis())
}

pub fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}
