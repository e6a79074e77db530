//! Makes text from others safe to print.
//!
//! A producer's name, an address in a context file or the reason for a closed connection may contain control
//! characters. They could move the cursor, change colours or reverse the writing direction, and so falsify a message.
//! Such characters are printed as their numbers.

use std::path::Path;

/// What is shown of one text of others. Characters.
const TEXT_CHARACTERS_MAX: usize = 200;

/// `text` in one line, with nothing in it that a terminal would obey.
pub fn visible(text: &str) -> String {
    escaped(text, obeyed)
}

/// The same for a text of several lines.
pub fn visible_lines(text: &str) -> String {
    escaped(text, |character| character != '\n' && obeyed(character))
}

/// The same for a path.
pub fn visible_path(path: &Path) -> String {
    visible(&path.to_string_lossy())
}

/// Bytes of others as one line for people. The end of a long text is left out.
#[must_use]
pub fn excerpt(bytes: &[u8]) -> String {
    // No character has more than four bytes.
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(4 * TEXT_CHARACTERS_MAX + 1)]);
    match text.char_indices().nth(TEXT_CHARACTERS_MAX) {
        Some((end, _)) => visible(&text[..end]) + "…",
        None => visible(&text),
    }
}

fn escaped(text: &str, hide: impl Fn(char) -> bool) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if hide(character) {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// Whether it is an instruction and not a sign: control characters, other ends of lines, directions of writing.
fn obeyed(character: char) -> bool {
    let separator_or_direction = matches!(
        character,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );
    character.is_control() || separator_or_direction
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_and_instructions_are_shown() {
        assert_eq!(visible("import/1 \"käse\" 日本 e\u{301}"), "import/1 \"käse\" 日本 e\u{301}");
        assert_eq!(visible("a\u{1b}[2Jb\r\n\t\0"), r"a\u{1b}[2Jb\r\n\t\u{0}");
        assert_eq!(visible("\u{9b}31m \u{202e}txt.exe \u{7f}"), r"\u{9b}31m \u{202e}txt.exe \u{7f}");
    }

    #[test]
    fn an_excerpt_is_short_and_gives_no_orders() {
        assert_eq!(excerpt(b"a\x1b[2J\xff"), "a\\u{1b}[2J\u{fffd}");
        assert_eq!(excerpt("𝄞".repeat(200).as_bytes()), "𝄞".repeat(200));
        assert_eq!(excerpt("𝄞".repeat(201).as_bytes()), "𝄞".repeat(200) + "…");
    }

    #[test]
    fn several_lines_stay_several() {
        assert_eq!(visible_lines("first\nsecond\u{1b}c\n"), "first\nsecond\\u{1b}c\n");
    }
}
