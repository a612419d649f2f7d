//! Character sets. A file's bytes flow in, and UTF-8 without a byte order mark flows out.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::str::FromStr;

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;

/// The size of the buffer for decoded text.
const BUFFER_BYTES: usize = 64 << 10;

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

/// The character set of a file without a byte order mark. The default is UTF-8.
///
/// It is parsed from a label of the WHATWG Encoding Standard, such as `windows-1252`, `utf-16le` or
/// `shift_jis`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Charset(Option<&'static Encoding>);

impl FromStr for Charset {
    type Err = &'static str;

    fn from_str(label: &str) -> Result<Charset, &'static str> {
        let encoding = Encoding::for_label_no_replacement(label.as_bytes())
            .ok_or("give a character set such as utf-8, windows-1252, utf-16le or shift_jis")?;
        Ok(Charset((encoding != UTF_8).then_some(encoding)))
    }
}

/// An input as UTF-8.
pub(super) struct Decoded<R> {
    pub text: R,
    /// Whether it was converted, which turns malformed bytes into U+FFFD. UTF-8 passes unchanged.
    pub is_converted: bool,
}

/// Decodes an input by its byte order mark, or else as `charset`. Fails for a known binary format.
pub(super) fn decode(mut input: impl Read, charset: Charset) -> io::Result<Decoded<impl BufRead>> {
    let mut head = Vec::new();
    input.by_ref().take(4).read_to_end(&mut head)?;
    if let Some((_, advice)) = SIGNATURES.iter().find(|(start, _)| head.starts_with(start)) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, *advice));
    }
    let marked = Encoding::for_bom(&head).map(|(encoding, _)| encoding);
    let encoding = marked.or(charset.0).filter(|encoding| *encoding != UTF_8);
    let text = DecodeReaderBytesBuilder::new()
        .encoding(encoding)
        .bom_sniffing(false)
        .strip_bom(true)
        .build(Cursor::new(head).chain(input));
    let text = BufReader::with_capacity(BUFFER_BYTES, text);
    Ok(Decoded { text, is_converted: encoding.is_some() })
}
