//! The printable form of bytes: readable text that reads back as the same bytes.
//!
//! Printable text is shown unchanged, in any language. Everything else is shown as `\xNN` for each
//! byte: control characters, characters that change the direction of writing, joiners with nothing
//! to join, unassigned characters, and bytes that are not UTF-8. A backslash is shown as `\\`.

use std::fmt::{self, Write};

use icu_properties::props::{
    BinaryProperty, EnumeratedProperty, GeneralCategory, GeneralCategoryGroup, GraphemeExtend,
};

/// Bytes, displayed as text.
#[derive(Clone, Copy, Debug)]
pub struct Printable<'a>(pub &'a [u8]);

impl fmt::Display for Printable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The preceding visible character, to which a combining character can attach.
        let mut base = None;
        for chunk in self.0.utf8_chunks() {
            let mut characters = chunk.valid().chars().peekable();
            while let Some(character) = characters.next() {
                let next = characters.peek().copied();
                match kind(character) {
                    Kind::Backslash => f.write_str("\\\\")?,
                    Kind::Printable => f.write_char(character)?,
                    Kind::Combining if base.is_some() => f.write_char(character)?,
                    Kind::Joiner if joins(base, next) => {
                        f.write_char(character)?;
                        continue;
                    }
                    Kind::Combining | Kind::Joiner | Kind::Hidden => {
                        escape(f, character.encode_utf8(&mut [0; 4]).as_bytes())?;
                        base = None;
                        continue;
                    }
                }
                base = Some(character);
            }
            if !chunk.invalid().is_empty() {
                escape(f, chunk.invalid())?;
                base = None;
            }
        }
        Ok(())
    }
}

/// Text that is displayed so that it cannot control a terminal or start a new line. Unlike
/// [`Printable`], it leaves backslashes unchanged, so it suits a sentence whose parts are already
/// escaped.
#[derive(Clone, Copy, Debug)]
pub struct Inert<'a>(pub &'a str);

impl fmt::Display for Inert<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, part) in self.0.split('\\').enumerate() {
            write!(f, "{}{}", if at == 0 { "" } else { "\\" }, Printable(part.as_bytes()))?;
        }
        Ok(())
    }
}

/// Removes the UTF-8 byte order mark with which Windows programs begin a text file.
pub fn without_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix("\u{FEFF}".as_bytes()).unwrap_or(bytes)
}

/// Whether a joiner between these characters has a visible effect, as in a composed emoji, or
/// within a word of a script that joins its letters.
fn joins(before: Option<char>, after: Option<char>) -> bool {
    let is_joined = |character: char| {
        !character.is_ascii() && matches!(kind(character), Kind::Printable | Kind::Combining)
    };
    before.is_some_and(is_joined) && after.is_some_and(is_joined)
}

fn escape(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "\\x{byte:02X}"))
}

enum Kind {
    Printable,
    /// A character that modifies the one before it, such as an accent.
    Combining,
    /// An invisible character that joins its neighbours or keeps them apart.
    Joiner,
    Hidden,
    Backslash,
}

/// The ideographic space. Unlike other non-ASCII spaces, it is wide enough to be seen, and so is
/// not escaped.
pub const WIDE_SPACE: char = '\u{3000}';

/// The characters that are escaped: control, format, private and unassigned ones, and separators.
/// The standard library's escaping is not used, because it changes between releases of Rust.
const HIDDEN: GeneralCategoryGroup =
    GeneralCategoryGroup::Other.union(GeneralCategoryGroup::Separator);

fn kind(character: char) -> Kind {
    match character {
        '\\' => Kind::Backslash,
        ' '..='~' | WIDE_SPACE => Kind::Printable,
        '\u{200C}' | '\u{200D}' => Kind::Joiner,
        _ if HIDDEN.contains(GeneralCategory::for_char(character)) => Kind::Hidden,
        _ if GraphemeExtend::for_char(character) => Kind::Combining,
        _ => Kind::Printable,
    }
}

/// A key as text, in the form of [`Printable`].
pub fn display_key(key: &[u8]) -> String {
    /// Longer keys are truncated, because an error is one line.
    const MAX_SHOWN_BYTES: usize = 64;
    if key.is_empty() {
        return "\"\"".into();
    }
    if key.len() <= MAX_SHOWN_BYTES {
        return Printable(key).to_string();
    }
    // Truncate at a character boundary, if the key is UTF-8 there.
    let is_inside = |at: &usize| (0x80..0xC0).contains(&key[*at]);
    let end = (MAX_SHOWN_BYTES - 3..=MAX_SHOWN_BYTES)
        .rev()
        .find(|at| !is_inside(at))
        .unwrap_or(MAX_SHOWN_BYTES);
    format!("{}...", Printable(&key[..end]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(bytes: impl AsRef<[u8]>) -> String {
        Printable(bytes.as_ref()).to_string()
    }

    #[test]
    fn printable_text_of_any_language_stands_for_itself() {
        for text in ["a b", "\"quoted\" 'twice'", "é", "ключ", "鍵", "مفتاح", "🔑", "e\u{301}", "~"]
            .into_iter()
            .chain([
                "👩\u{200D}👧",
                "👩🏽\u{200D}🚀",
                "❤\u{FE0F}\u{200D}🔥",
                "می\u{200C}خواهم",
                "鍵\u{3000}一",
            ])
        {
            assert_eq!(printed(text), text);
        }
    }

    #[test]
    fn invisible_characters_are_escaped() {
        for (bytes, text) in [
            (&b"\x00\n\t\x7F"[..], "\\x00\\x0A\\x09\\x7F"),
            (b"\\", "\\\\"),
            (b"\xFF\xC3", "\\xFF\\xC3"),
            ("a\u{202E}b".as_bytes(), "a\\xE2\\x80\\xAEb"),
            ("a\u{200B}\u{FEFF}".as_bytes(), "a\\xE2\\x80\\x8B\\xEF\\xBB\\xBF"),
            ("a\u{A0}b\u{2028}".as_bytes(), "a\\xC2\\xA0b\\xE2\\x80\\xA8"),
            ("\u{E000}".as_bytes(), "\\xEE\\x80\\x80"),
            // There is nothing to join here.
            ("a\u{200D}b".as_bytes(), "a\\xE2\\x80\\x8Db"),
            ("👩\u{200D}".as_bytes(), "👩\\xE2\\x80\\x8D"),
            (
                "\u{200D}👩\u{200D}\u{200D}👧".as_bytes(),
                "\\xE2\\x80\\x8D👩\\xE2\\x80\\x8D\\xE2\\x80\\x8D👧",
            ),
            // An accent is escaped unless it follows a visible character.
            ("\u{301}e\u{301}\n\u{301}".as_bytes(), "\\xCC\\x81e\u{301}\\x0A\\xCC\\x81"),
        ] {
            assert_eq!(printed(bytes), text);
        }
    }

    #[test]
    fn inert_text_has_no_control_characters_and_keeps_its_escapes() {
        assert_eq!(Inert("a\\x00 \x1B[2J\n<b>").to_string(), "a\\x00 \\x1B[2J\\x0A<b>");
    }

    #[test]
    fn a_key_in_an_error_is_text_and_not_too_long() {
        assert_eq!(display_key(b""), "\"\"");
        assert_eq!(display_key("clé\n".as_bytes()), "clé\\x0A");
        let long = "é".repeat(100);
        assert_eq!(display_key(long.as_bytes()), format!("{}...", "é".repeat(32)));
        let odd = format!("a{long}");
        assert_eq!(display_key(odd.as_bytes()), format!("a{}...", "é".repeat(31)));
        assert_eq!(display_key(&[0x80; 65]), format!("{}...", "\\x80".repeat(64)));
    }
}
