//! Proptest strategies that corrupt valid input, as a faulty disk, network or program would.
//!
//! Random bytes rarely pass a decoder's first check. Valid input with a few faults reaches much deeper.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

/// One corruption. Its positions are resolved against the input's length when it is applied.
#[derive(Debug, Clone)]
enum Fault<T> {
    /// Flips one bit of an item.
    Flip {
        at: Index,
        bit: u32,
    },
    /// Truncates the input.
    Cut {
        at: Index,
    },
    /// Removes a range.
    Drop {
        from: Index,
        to: Index,
    },
    /// Inserts a copy of a range at `at`.
    Repeat {
        from: Index,
        to: Index,
        at: Index,
    },
    /// Exchanges two adjacent ranges.
    Swap {
        from: Index,
        middle: Index,
        to: Index,
    },
    Insert {
        at: Index,
        items: Vec<T>,
    },
    /// Overwrites a range with zero bytes or spaces.
    Blank {
        from: Index,
        to: Index,
    },
}

/// An element of the input: a byte or a character.
trait Item: Clone + std::fmt::Debug + 'static {
    const BLANK: Self;
    fn flipped(&self, bit: u32) -> Self;
    fn any() -> BoxedStrategy<Self>;
}

impl Item for u8 {
    const BLANK: u8 = 0;
    fn flipped(&self, bit: u32) -> u8 {
        self ^ (1 << (bit % 8))
    }
    fn any() -> BoxedStrategy<u8> {
        any::<u8>().boxed()
    }
}

/// Characters that are significant in common grammars.
const SPECIAL_CHARS: &[char] = &[
    '\'',
    '"',
    '\\',
    '\n',
    '\r',
    '\t',
    '\0',
    ' ',
    '=',
    '%',
    '/',
    '&',
    '?',
    '#',
    '{',
    '}',
    '[',
    ']',
    '(',
    ')',
    ':',
    ';',
    ',',
    '.',
    '-',
    '+',
    '*',
    '_',
    '$',
    '0',
    '9',
    'e',
    'A',
    '\u{1b}',
    '\u{7f}',
    '\u{a0}',
    '\u{2028}',
    'ß',
    '\u{10ffff}',
];

impl Item for char {
    const BLANK: char = ' ';
    fn flipped(&self, bit: u32) -> char {
        char::from_u32(u32::from(*self) ^ (1 << (bit % 8))).unwrap_or('\u{fffd}')
    }
    fn any() -> BoxedStrategy<char> {
        prop_oneof![prop::sample::select(SPECIAL_CHARS), any::<char>()].boxed()
    }
}

fn fault<T: Item>() -> impl Strategy<Value = Fault<T>> {
    let position = any::<Index>;
    prop_oneof![
        3 => (position(), 0..8_u32).prop_map(|(at, bit)| Fault::Flip { at, bit }),
        1 => position().prop_map(|at| Fault::Cut { at }),
        1 => (position(), position()).prop_map(|(from, to)| Fault::Drop { from, to }),
        1 => (position(), position(), position()).prop_map(|(from, to, at)| Fault::Repeat { from, to, at }),
        1 => (position(), position(), position()).prop_map(|(from, middle, to)| Fault::Swap { from, middle, to }),
        2 => (position(), vec(T::any(), 1..12)).prop_map(|(at, items)| Fault::Insert { at, items }),
        1 => (position(), position()).prop_map(|(from, to)| Fault::Blank { from, to }),
    ]
}

impl<T: Item> Fault<T> {
    fn apply(&self, input: &mut Vec<T>) {
        let length = input.len();
        // The position after the last item is valid too.
        let position = |at: &Index| at.index(length + 1);
        let span = |one: &Index, other: &Index| {
            let (one, other) = (position(one), position(other));
            one.min(other)..one.max(other)
        };
        match self {
            Fault::Flip { at, bit } => {
                if let Some(item) = input.get_mut(position(at)) {
                    *item = item.flipped(*bit);
                }
            }
            Fault::Cut { at } => input.truncate(position(at)),
            Fault::Drop { from, to } => drop(input.drain(span(from, to))),
            Fault::Repeat { from, to, at } => {
                let repeated = input[span(from, to)].to_vec();
                let at = position(at);
                input.splice(at..at, repeated);
            }
            Fault::Swap { from, middle, to } => {
                let mut positions = [position(from), position(middle), position(to)];
                positions.sort_unstable();
                input[positions[0]..positions[2]].rotate_left(positions[1] - positions[0]);
            }
            Fault::Insert { at, items } => {
                let at = position(at);
                input.splice(at..at, items.iter().cloned());
            }
            Fault::Blank { from, to } => input[span(from, to)].fill(T::BLANK),
        }
    }
}

/// Generates `valid` with a number of faults in the range `faults`.
fn corrupted<T: Item>(valid: Vec<T>, faults: std::ops::Range<usize>) -> impl Strategy<Value = Vec<T>> {
    vec(fault::<T>(), faults).prop_map(move |faults| {
        let mut input = valid.clone();
        for fault in &faults {
            fault.apply(&mut input);
        }
        input
    })
}

/// Generates `valid` with one to four faults. Occasionally the result is unchanged.
pub fn bytes(valid: &[u8]) -> impl Strategy<Value = Vec<u8>> + use<> {
    corrupted(valid.to_vec(), 1..5)
}

/// Generates `valid` with one fault.
pub fn bytes_once(valid: &[u8]) -> impl Strategy<Value = Vec<u8>> + use<> {
    corrupted(valid.to_vec(), 1..2)
}

/// Generates `valid` with one to four character-level faults.
pub fn text(valid: &str) -> impl Strategy<Value = String> + use<> {
    corrupted(valid.chars().collect::<Vec<char>>(), 1..5).prop_map(String::from_iter)
}

/// Generates arbitrary text, biased toward syntactically significant characters.
pub fn any_text(length: std::ops::Range<usize>) -> impl Strategy<Value = String> {
    vec(char::any(), length).prop_map(String::from_iter)
}

/// Returns a configuration with `default_cases` cases, for tests that are unusually slow or fast. `PROPTEST_CASES`
/// scales the number proportionally.
#[must_use]
pub fn cases(default_cases: u32) -> ProptestConfig {
    let config = ProptestConfig::default();
    // Proptest's default is 256 cases, so the ratio to that number is the scale that the user requested.
    let cases = u64::from(config.cases) * u64::from(default_cases) / 256;
    ProptestConfig {
        cases: u32::try_from(cases.max(1)).unwrap_or(u32::MAX),
        ..config
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::strategy::ValueTree;

    proptest! {
        #[test]
        fn corruption_never_panics(
            input in vec(any::<u8>(), 0..20).prop_flat_map(|valid| bytes(&valid)),
            text in any_text(0..20).prop_flat_map(|valid| text(&valid)),
        ) {
            prop_assert!(input.len() < 10_000 && text.len() < 40_000);
        }
    }

    #[test]
    fn corruption_usually_changes_the_input() {
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let strategy = bytes(b"a valid input");
        let same = (0..1_000)
            .filter(|_| {
                let value = strategy
                    .new_tree(&mut runner)
                    .expect("could not generate a test case")
                    .current();
                value == b"a valid input"
            })
            .count();
        assert!(same < 250, "{same} of 1000");
    }
}
