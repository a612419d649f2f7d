//! Files as spreadsheets, editors and Windows save them, round trips, and the sort.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};

use proptest::prelude::*;

use super::read::Rules;
use super::sort::{Sample, Sorter};
use super::write::Style;
use super::*;
use crate::Progress;

const NOW_S: u64 = 1_800_000_000;

fn row(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, expires_at_s: Option<u64>) -> Row {
    let copy = Bytes::copy_from_slice;
    Row { key: copy(key.as_ref()), value: copy(value.as_ref()), expires_at_s }
}

fn read_with(file: impl AsRef<[u8]>, options: &ReadOptions) -> Result<Vec<Row>, String> {
    read_stream(Cursor::new(file.as_ref().to_vec()), options)
}

fn read_stream(
    stream: impl Read + Send + 'static,
    options: &ReadOptions,
) -> Result<Vec<Row>, String> {
    let mut rows = Vec::new();
    let ownership = &Default::default();
    let rules = Rules { ownership, is_txn: false, has_keyspace: false, now_s: NOW_S };
    let read = Input::reader("f", stream).read(options, rules, &Progress::new(), |row| {
        rows.push(row);
        Ok(())
    });
    read.map(|_| rows).map_err(|error| error.to_string())
}

fn read(file: impl AsRef<[u8]>) -> Result<Vec<Row>, String> {
    read_with(file, &ReadOptions::default())
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

#[test]
fn every_way_to_save_a_table_gives_the_same_pairs() {
    let expected = vec![row("a", "é, 😀", None), row("b", "", None), row("c", "x\"y", None)];
    let clean = "key,value\na,\"é, 😀\"\nb,\nc,\"x\"\"y\"\n";
    let json = "{\"key\":\"a\",\"value\":\"é, 😀\"}\n{\"value\":\"\",\"key\":\"b\"}\n\
                {\"Key\":\"c\",\"value\":\"x\\\"y\",\"other\":[1],\"ttl\":null}\n";
    let others = [
        "a,\"é, 😀\"\nb,\nc,x\"y",
        "key;value\na;é, 😀\nb;\nc;x\"y\n",
        "a;é, 😀\nb;\nc;x\"y\n",
        "key\tvalue\na\té, 😀\nb\t\nc\tx\"y\n",
        "key|value\na|é, 😀\nb|\nc|x\"y\n",
        "sep=;\nkey;value\na;é, 😀\nb;\nc;x\"y\n",
        "\"sep=:\"\na:é, 😀\nb:\nc:x\"y\n",
        "\"key\",\"value\"\n\"a\",\"é, 😀\"\n\"b\",\"\"\n\"\",\"\"\n\"c\",\"x\"\"y\"\n",
        "Value;Note;KEY\né, 😀;1;a\n;2;b\nx\"y;3;c\n",
        ";key;value\n0;a;é, 😀\n1;b;\n2;c;x\"y\n",
        "\n;;\nkey;value;;\na;é, 😀;;\n;;;\n  \nb;;;\nc;x\"y;;\n;;;\n\x1A",
        "a;é, 😀;\nb;;\nc;x\"y;\n",
        "Our pairs;\n#TYPE System.Object\n\nkey;value\na;é, 😀\nb;\nc;x\"y\n",
        "key , value\na   ,\"é, 😀\"\nb   ,\nc   , x\"y\n",
        "key;value\na;é, 😀\n\u{FEFF}key;value\nb;\nc;x\"y\n",
        "key,value,ttl\na,\"é, 😀\",\nb,,0\nc,x\"y\n",
    ];
    for file in [clean, json].into_iter().chain(others) {
        for end in ["\n", "\r\n", "\r", "\r\r\n"] {
            let (plain, marked) =
                (file.replace('\n', end), format!("\u{FEFF}{}", file.replace('\n', end)));
            let forms = [
                utf16(&marked, u16::to_le_bytes),
                utf16(&marked, u16::to_be_bytes),
                marked.into_bytes(),
                plain.into_bytes(),
            ];
            for (number, form) in forms.iter().enumerate() {
                assert_eq!(read(form).as_ref(), Ok(&expected), "form {number}, {end:?}: {file:?}");
            }
        }
    }
    for empty in ["", "\u{FEFF}", "\r\n\r\n", ";;\n", "key,value\n"] {
        assert_eq!(read(empty), Ok(vec![]), "{empty:?}");
    }
}

#[test]
fn a_value_that_is_a_header_with_another_delimiter_is_data() {
    let expected = vec![row("a", "1", None), row("b", "id,key,value,ttl", None)];
    assert_eq!(read("key;value\na;1\nb;id,key,value,ttl\n"), Ok(expected));
}

#[test]
fn a_malformed_or_ambiguous_file_is_refused_with_its_line_and_cause() {
    let cases: &[(&[u8], &str, &str)] = &[
        (b"key,value\r\na,\"1\r\n2\"\r\n\r\nb\r\n", "line 5", "has no value"),
        (b"key,value\na,1\nb,\"2\nc,3\n", "line 3", "never closed"),
        (b"key,value\na,\"1\nb,\"2\"\n", "line 2", "follows a closing quote"),
        (b"key,value,\na,1,5\n", "line 2", "3 cells instead of 2"),
        (b"a,1\nb,1,5\n", "line 2", "3 cells instead of 2"),
        (b"a;1,5\nb;2,5\n", "line 1", "--delimiter"),
        (b"id,name\n1,ann\n", "line 1", "--no-header"),
        (b"a,1\nkey,value\n", "line 1", "--no-header"),
        (b"key,value,Value\na,1,2\n", "line 1", "both the value"),
        (b"key,value\n,1\n", "line 2", "key is empty"),
        (b"key,value\na,caf\xE9\n", "line 2", "--charset windows-1252"),
        (b"key,value_hex\na,1\n", "line 2", "not hexadecimal"),
        (b"key_escaped,value\nC:\\temp,1\n", "line 2", "not escaped text"),
        (b"key;value;ttl\na;1;3.600\n", "line 2", "not a time to live"),
        (b"key;value;ttl\na;1;-1\n", "line 2", "not a time to live"),
        (b"key,value,expires_at\na,1,01/02/2030 10:00\n", "line 2", "with a zone"),
        (b"key,value,expires_at\na,1,2030-01-02 10:00:00\n", "line 2", "with a zone"),
        (b"key,value,expires_at\na,1,47485\n", "line 2", "with a zone"),
        (b"{\"key\":\"a\",\"value\":\"1\"}\r\n{\"key\":\"b\",\"val", "line 2", "not a JSON object"),
        (b"{\"key\":\"a\",\"value\":null}", "line 1", "`value` is missing"),
        (b"{\"key\":\"a\",\"key_hex\":\"61\",\"value\":1}", "line 1", "two fields"),
        (b"[\n  {\"key\":\"a\",\"value\":\"1\"}\n]", "line 1", "jq -c"),
        (b"\xFF\xFEa\0,\0b\0\n\0c\0,\0\x00\xD8", "line 2", "not valid in the file's character set"),
        (b"a\0,\0b\0\n\0", "line 1", "--charset utf-16le"),
        (b"key, value\na, \"1\"\n", "line 2", "remove the spaces around quoted cells"),
        (b"key,value\ra,1\r\r\"b\" ,2\r", "line 4", "follows a closing quote"),
        (b"key,value\na,\"1\"\"", "line 2", "never closed"),
        (b"PK\x03\x04", "cannot read f", "save it as CSV"),
        (b"\x1F\x8B\x08", "cannot read f", "gzip"),
    ];
    for (file, place, cause) in cases {
        let error = read(file).expect_err(cause);
        assert!(error.contains(&format!("{place}: ")) && error.contains(cause), "{cause}: {error}");
    }
    let error = read(format!("{},1", "k".repeat(8_193))).expect_err("the key is too long");
    assert!(error.contains("8193 bytes"), "{error}");
}

#[test]
fn a_row_without_an_end_is_refused_before_it_fills_the_memory() {
    for start in ["key,value\na,\"", "\n{\"key\":\""] {
        let endless = Cursor::new(start).chain(std::io::repeat(b'x'));
        let error = read_stream(endless, &ReadOptions::default()).expect_err("it has no end");
        assert!(error.contains("line 2") && error.contains("longer than any pair"), "{error}");
    }
}

#[test]
fn options_settle_what_a_file_leaves_open() {
    let position = |number: usize| Some(Column::Position(number.try_into().expect("from 1")));
    let name = |name: &str| Some(Column::Name(name.into()));
    let (default, pair) = (ReadOptions::default, Ok(vec![row("1", "ann", None)]));
    assert_eq!(read_with("id,name\n1,ann", &ReadOptions { header: Some(true), ..default() }), pair);
    let named =
        ReadOptions { key_column: name("ID"), value_column: name("first name"), ..default() };
    assert_eq!(read_with("key;First Name;id\nx;ann;1", &named), pair);
    assert_eq!(read_with("{\"id\":1,\"first_name\":\"ann\"}", &named), pair);
    let numbered = ReadOptions { key_column: position(3), value_column: position(1), ..default() };
    assert_eq!(read_with("ann,x,1,y", &numbered), pair);
    let with_header = ReadOptions { header: Some(true), ..numbered };
    assert_eq!(read_with("value_hex,note,id\n616e6e,x,1", &with_header), pair);
    let hex =
        ReadOptions { key_encoding: Encoding::Hex, value_encoding: Encoding::Base64, ..default() };
    assert_eq!(read_with("0x31,YW5u", &hex), pair);
    let without = ReadOptions { header: Some(false), ..default() };
    assert_eq!(read_with("key,value", &without), Ok(vec![row("key", "value", None)]));
    let charset = |label: &str| ReadOptions { charset: label.parse().expect(label), ..default() };
    assert_eq!(read_with(utf16("1,ann", u16::to_le_bytes), &charset("utf-16le")), pair);
    let western = charset("windows-1252");
    assert_eq!(read_with("\u{FEFF}é;€", &western), Ok(vec![row("é", "€", None)]), "a mark decides");
    assert_eq!(read_with(b"caf\xE9;3 \x80", &western), Ok(vec![row("café", "3 €", None)]));
}

#[test]
fn cells_and_values_are_kept_as_they_are_written() {
    assert_eq!(read("key,value\n007, 1 \n"), Ok(vec![row("007", " 1 ", None)]));
    assert_eq!(read("{u}:1,'=C:\\x41"), Ok(vec![row("{u}:1", "'=C:\\x41", None)]));
    let json = "{\"key\":12345678901234567890123,\"value\":{\"b\": 1.10, \"a\":[]}}";
    assert_eq!(
        read(json),
        Ok(vec![row("12345678901234567890123", "{\"b\": 1.10, \"a\":[]}", None)])
    );
}

#[test]
fn times_are_read_in_their_usual_spellings() {
    for ttl in ["5400", "5400.0", "5400,00", "5,4E+03", " 90m", "1h30m"] {
        let read = read(format!("key;value;TTL (s)\na;1;{ttl}"));
        assert_eq!(read, Ok(vec![row("a", "1", Some(NOW_S + 5_400))]), "{ttl}");
    }
    for moment in [
        "1893456000",
        "2030-01-01T00:00:00.25Z",
        "2029-12-31 23:00:00-01",
        "2030-01-01T01:00:00+0100",
        "2030-01-01 05:30:00+05:30",
    ] {
        let read = read(format!("key;value;Expires at\na;1;{moment}"));
        assert_eq!(read, Ok(vec![row("a", "1", Some(1_893_456_000))]), "{moment}");
    }
}

#[test]
fn a_character_may_lie_across_two_chunks_of_utf16() {
    for key in ["a", "ab"] {
        let value = "😀".repeat(100_000);
        let file = utf16(&format!("\u{FEFF}{key},{value}"), u16::to_le_bytes);
        assert!(read(file) == Ok(vec![row(key, &value, None)]));
    }
}

fn awkward_bytes() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        prop::collection::vec(any::<u8>(), 0..12),
        "[-=+@＝ \t\r\n,;|\"'\\\\x3D#{\u{3000}\u{FEFF}é]{0,8}".prop_map(String::into_bytes),
        "key_escaped|value_escaped|key|value|sep=;".prop_map(String::into_bytes),
    ]
}

proptest! {
    #[test]
    fn an_export_reads_back_exactly_and_has_no_formula(
        rows in prop::collection::vec(
            (awkward_bytes(), awkward_bytes(), prop::option::of(1..200_000_000_000_u64)),
            0..6,
        ),
        delimiter in prop::sample::select(b",;\t|".to_vec()),
        encoding in prop::sample::select(vec![Encoding::Text, Encoding::Escaped, Encoding::Hex, Encoding::Base64]),
        has_expiry: bool,
    ) {
        let rows = rows.into_iter().filter(|(key, ..)| !key.is_empty());
        let rows: Vec<Row> = rows.map(|(key, value, at)| row(key, value, at.filter(|_| has_expiry))).collect();
        for format in [Format::JsonLines, Format::Csv] {
            let style = Style { format, delimiter, key_encoding: encoding, value_encoding: encoding, has_expiry };
            let file = [style.header().expect("a header"), style.lines(&rows).expect("rows")].concat();
            let read_back = read(&file);
            prop_assert_eq!(read_back.as_ref(), Ok(&rows));
            let text = String::from_utf8(file).expect("an export is UTF-8");
            let cells = text.split([',', ';', '\t', '\r', '\n', char::from(delimiter)]);
            for cell in cells.filter(|_| format == Format::Csv) {
                let cell = cell.trim_start_matches(|c: char| c == '"' || c.is_whitespace());
                prop_assert!(!cell.starts_with(['=', '+', '-', '@', '＝']), "{}", text);
            }
        }
    }

    #[test]
    fn no_input_makes_the_reader_panic(file in "([ ,;\t\r\n\"{}:\\[é]|key|value|ttl|_hex|sep=|1){0,24}") {
        let _ = read(file);
    }

    /// With a buffer of one or two rows, the longer inputs are merged on several levels.
    #[test]
    fn the_sort_gives_the_last_row_of_each_key(
        keys in prop::collection::vec(any::<u8>(), 0..400),
        buffer_bytes in prop_oneof![20..50_usize, 50..5_000_usize],
    ) {
        let mut sorter = Sorter::new(std::env::temp_dir(), buffer_bytes);
        let mut expected = BTreeMap::new();
        for (key, number) in keys.into_iter().zip(1..) {
            let row = row([key], format!("{number}"), (number % 3 == 0).then_some(number));
            sorter.push(&row).expect("there is space");
            expected.insert(key, row);
        }
        let mut sorted = sorter.finish().expect("there is space");
        let rows: Vec<Row> = std::iter::from_fn(|| sorted.pop().expect("it reads")).collect();
        prop_assert_eq!(rows, expected.into_values().collect::<Vec<_>>());
    }
}

#[test]
fn runs_beyond_memory_go_through_files_and_a_missing_directory_is_an_error() {
    let directory = tempfile::tempdir().expect("a directory");
    let rows =
        || (0..4_000_u32).map(|n| row((n * 7 % 3_000).to_be_bytes(), [n as u8; 2_000], None));
    let mut sorter = Sorter::new(directory.path().into(), 2 << 20);
    rows().for_each(|row| sorter.push(&row).expect("there is space"));
    let mut sorted = sorter.finish().expect("there is space");
    let expected: BTreeMap<_, _> = rows().map(|row| (row.key.clone(), row)).collect();
    assert!(std::iter::from_fn(|| sorted.pop().expect("it reads")).eq(expected.into_values()));
    assert_eq!(directory.path().read_dir().expect("it exists").count(), 0);

    let mut sorter = Sorter::new(directory.path().join("missing"), 2 << 20);
    assert!(rows().any(|row| sorter.push(&row).is_err()));
}

#[test]
fn split_keys_divide_unsorted_input_evenly() {
    let (mut sample, value) = (Sample::new(), Bytes::from(vec![0; 1 << 20]));
    for number in 0..20_000_u32 {
        let key = Bytes::copy_from_slice(&(number * 7_919 % 20_000).to_be_bytes());
        sample.push(&Row { key, value: value.clone(), expires_at_s: None });
    }
    let number = |key: &Bytes| u32::from_be_bytes(key[..].try_into().expect("four bytes"));
    let keys: Vec<u32> = sample.split_keys(1 << 30).iter().map(number).collect();
    assert_eq!(keys.len(), 19);
    assert!(keys.windows(2).all(|pair| (900..1_150).contains(&(pair[1] - pair[0]))), "{keys:?}");
}
