//! Character sets. A file's bytes flow in, and UTF-8 without a byte order mark flows out.
//!
//! Malformed UTF-16 becomes a byte that is not UTF-8, so that the error names its line.

use std::io::{self, BufRead, BufReader, Cursor, Read};

/// The bytes that are read, and converted, at once.
const CHUNK_BYTES: usize = 64 << 10;

const NOT_UTF8: u8 = 0xFF;

/// The characters of Windows-1252 from 0x80 to 0x9F. The others are Unicode's first 256.
const WINDOWS_1252: [char; 32] = [
    '€', '\u{81}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{8D}', 'Ž', '\u{8F}',
    '\u{90}', '‘', '’', '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{9D}', 'ž', 'Ÿ',
];

/// The first bytes of files that are mistaken for text, and what to do about each.
const SIGNATURES: [(&[u8], &str); 7] = [
    (b"PK\x03\x04", "it is a workbook or a zip archive: save it as CSV, or unpack it"),
    (b"\xD0\xCF\x11\xE0", "it is an Excel workbook: save it as CSV"),
    (b"\x1F\x8B", "it is compressed: read it through `gzip -dc`"),
    (b"\x28\xB5\x2F\xFD", "it is compressed: read it through `zstd -dc`"),
    (b"\xFD7zX", "it is compressed: read it through `xz -dc`"),
    (b"\xFF\xFE\0\0", "it is UTF-32: read it through `iconv -f UTF-32 -t UTF-8`"),
    (b"\0\0\xFE\xFF", "it is UTF-32: read it through `iconv -f UTF-32 -t UTF-8`"),
];

/// The character set of a file without a byte order mark. A mark always decides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Charset {
    /// UTF-8, or UTF-16 if the first character is ASCII beside a zero byte.
    #[default]
    Unicode,
    /// What Excel's plain "CSV" is in western Europe and the Americas. It includes Latin-1.
    Windows1252,
}

pub(super) type Utf8Stream<'a> = Box<dyn BufRead + 'a>;

/// The input as UTF-8. Fails if it is a known kind of binary file.
pub(super) fn to_utf8<'a>(
    mut input: impl Read + 'a,
    charset: Charset,
) -> io::Result<Utf8Stream<'a>> {
    let mut head = Vec::new();
    input.by_ref().take(4).read_to_end(&mut head)?;
    if let Some((_, advice)) = SIGNATURES.iter().find(|(start, _)| head.starts_with(start)) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, *advice));
    }
    let (mark, source) = match (&head[..], charset) {
        ([0xEF, 0xBB, 0xBF, ..], _) => (3, None),
        ([0xFF, 0xFE, ..], _) => (2, Some(Source::Utf16(u16::from_le_bytes))),
        ([0xFE, 0xFF, ..], _) => (2, Some(Source::Utf16(u16::from_be_bytes))),
        ([1..=0x7F, 0, ..], _) => (0, Some(Source::Utf16(u16::from_le_bytes))),
        ([0, 1..=0x7F, ..], _) => (0, Some(Source::Utf16(u16::from_be_bytes))),
        (_, Charset::Windows1252) => (0, Some(Source::Windows1252)),
        (_, Charset::Unicode) => (0, None),
    };
    let input = Cursor::new(head.split_off(mark)).chain(input);
    Ok(match source {
        None => Box::new(BufReader::with_capacity(CHUNK_BYTES, input)),
        Some(source) => {
            let (pending, text) = Default::default();
            Box::new(BufReader::new(Converter { input, source, pending, text }))
        }
    })
}

#[derive(Clone, Copy)]
enum Source {
    Utf16(fn([u8; 2]) -> u16),
    Windows1252,
}

struct Converter<R> {
    input: R,
    source: Source,
    /// The beginning of a character whose end is in the next chunk.
    pending: Vec<u8>,
    text: Cursor<Vec<u8>>,
}

impl<R: Read> Read for Converter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.text.fill_buf()?.is_empty() {
            self.convert_chunk()?;
        }
        self.text.read(buffer)
    }
}

impl<R: Read> Converter<R> {
    /// Leaves no text only at the end of the input.
    fn convert_chunk(&mut self) -> io::Result<()> {
        let mut bytes = std::mem::take(&mut self.pending);
        let read = self.input.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut bytes)?;
        let mut text = Vec::with_capacity(bytes.len());
        let mut push = |character: Option<char>| match character {
            Some(character) => text.extend(character.encode_utf8(&mut [0; 4]).as_bytes()),
            None => text.push(NOT_UTF8),
        };
        match self.source {
            Source::Windows1252 => bytes.iter().for_each(|&byte| match byte {
                0x80..=0x9F => push(Some(WINDOWS_1252[usize::from(byte - 0x80)])),
                _ => push(Some(char::from(byte))),
            }),
            Source::Utf16(unit) => {
                let (mut units, odd) = bytes.as_chunks::<2>();
                if let [others @ .., last] = units
                    && read == CHUNK_BYTES
                    && (0xD800..0xDC00).contains(&unit(*last))
                {
                    (self.pending, units) = (last.to_vec(), others);
                }
                char::decode_utf16(units.iter().copied().map(unit)).for_each(|c| push(c.ok()));
                if !odd.is_empty() {
                    push(None);
                }
            }
        }
        self.text = Cursor::new(text);
        Ok(())
    }
}
