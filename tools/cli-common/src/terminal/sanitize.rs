//! Makes untrusted text safe to print on a terminal.
//!
//! A producer's name, an address in a context file or the reason for a closed connection may contain control
//! characters. They could move the cursor, change colors or reverse the text direction, and so forge a message. Such
//! characters are printed as escape sequences.

use std::path::Path;

/// Maximum number of characters in an excerpt.
const TEXT_CHARACTERS_MAX: usize = 200;

/// Escapes all control characters in `text`, including newlines, so that it is safe to print on one line.
pub fn sanitize(text: &str) -> String {
    escape_chars(text, is_terminal_control)
}

/// Escapes all control characters in `text` except newlines.
pub fn sanitize_lines(text: &str) -> String {
    escape_chars(text, |character| character != '\n' && is_terminal_control(character))
}

/// Converts a path to text, and escapes its control characters.
pub fn sanitize_path(path: &Path) -> String {
    sanitize(&path.to_string_lossy())
}

/// Converts untrusted bytes to one printable line, truncated to 200 characters.
#[must_use]
pub fn printable_excerpt(bytes: &[u8]) -> String {
    // No character has more than four bytes.
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(4 * TEXT_CHARACTERS_MAX + 1)]);
    match text.char_indices().nth(TEXT_CHARACTERS_MAX) {
        Some((end, _)) => sanitize(&text[..end]) + "…",
        None => sanitize(&text),
    }
}

fn escape_chars(text: &str, needs_escape: impl Fn(char) -> bool) -> String {
    let mut output = String::with_capacity(text.len());
    for character in text.chars() {
        if needs_escape(character) {
            output.extend(character.escape_default());
        } else {
            output.push(character);
        }
    }
    output
}

/// Returns whether a terminal would interpret the character: control characters, Unicode line separators and bidi
/// controls.
fn is_terminal_control(character: char) -> bool {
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
    fn text_is_unchanged_and_control_characters_are_escaped() {
        assert_eq!(sanitize("import/1 \"käse\" 日本 e\u{301}"), "import/1 \"käse\" 日本 e\u{301}");
        assert_eq!(sanitize("a\u{1b}[2Jb\r\n\t\0"), r"a\u{1b}[2Jb\r\n\t\u{0}");
        assert_eq!(sanitize("\u{9b}31m \u{202e}txt.exe \u{7f}"), r"\u{9b}31m \u{202e}txt.exe \u{7f}");
    }

    #[test]
    fn excerpt_is_truncated_and_escaped() {
        assert_eq!(printable_excerpt(b"a\x1b[2J\xff"), "a\\u{1b}[2J\u{fffd}");
        assert_eq!(printable_excerpt("𝄞".repeat(200).as_bytes()), "𝄞".repeat(200));
        assert_eq!(printable_excerpt("𝄞".repeat(201).as_bytes()), "𝄞".repeat(200) + "…");
    }

    #[test]
    fn sanitize_lines_preserves_newlines() {
        assert_eq!(sanitize_lines("first\nsecond\u{1b}c\n"), "first\nsecond\\u{1b}c\n");
    }
}
