//! The reader for CSV files with a header row.
//!
//! The separator is the first comma, semicolon, tab or bar of the header. Lines that begin with `#` are comments, and an
//! empty cell counts as missing.

use crate::trace::TraceError;
use csv::{DeserializeErrorKind, StringRecord};
use firefly_types::text::{self, NotText};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::num::IntErrorKind;

/// Reads all rows. `check` validates each row, and returns the invalid column's name and the problem.
pub(crate) fn rows<T: DeserializeOwned>(
    bytes: &[u8],
    file: &str,
    check: impl Fn(&T) -> Result<(), (&'static str, String)>,
) -> Result<Vec<T>, TraceError> {
    let error = |line, what| TraceError::File { file: file.into(), line, what };
    let text = text::decode(bytes).map_err(|NotText { line, what }| error(line, what.into()))?;
    let mut records = records(&text);
    let header = records.next().map(|(_, header)| names(&header)).unwrap_or_default();
    let mut all = Vec::new();
    for (line, record) in records {
        let first = record.iter().find(|cell| !cell.is_empty()).unwrap_or_default();
        // Such a row can have valid numbers, and would be read as one huge job or node.
        if ["total", "subtotal", "grand total"]
            .contains(&first.trim_end_matches([':', 's', 'S']).to_lowercase().as_str())
        {
            return Err(error(
                Some(line),
                format!("{first:?} starts a row of totals, not data: remove the row"),
            ));
        }
        if record.len() < header.len() || record.iter().skip(header.len()).any(|cell| !cell.is_empty()) {
            let what = format!(
                "{} columns, the header has {}; the header must be the first row",
                record.len(),
                header.len()
            );
            return Err(error(Some(line), what));
        }
        let invalid = |name: &str, what| {
            let number = header.iter().position(|other| other == name).map_or(0, |index| index + 1);
            TraceError::Field { file: file.into(), line, column: format!("{number} ({name})"), what }
        };
        let (names, cells): (StringRecord, StringRecord) =
            header.iter().zip(&record).filter(|(_, cell)| !cell.is_empty()).unzip();
        let row = cells.deserialize(Some(&names)).map_err(|cause| match cause.kind() {
            csv::ErrorKind::Deserialize { err, .. } => {
                let what = match err.kind() {
                    DeserializeErrorKind::ParseInt(cause) if *cause.kind() == IntErrorKind::InvalidDigit => {
                        "expected a whole number: write it with digits only".into()
                    }
                    other => other.to_string(),
                };
                let empty = header.iter().find(|name| what == format!("missing field `{name}`"));
                match (err.field().map(|index| index as usize), empty) {
                    (Some(index), _) => invalid(&names[index], format!("{:?}: {what}", &cells[index])),
                    (None, Some(name)) => invalid(name, "the cell is empty: enter a value".into()),
                    (None, None) => {
                        error(Some(line), format!("{what}; the header row is {:?}", header.join(",")))
                    }
                }
            }
            _ => error(Some(line), cause.to_string()),
        })?;
        check(&row).map_err(|(name, what)| invalid(name, what))?;
        all.push(row);
    }
    if all.is_empty() { Err(error(None, "there is no row below the header".into())) } else { Ok(all) }
}

/// The file's columns that `T` does not have.
pub(crate) fn unused<T: Serialize + Default>(bytes: &[u8]) -> Vec<String> {
    let known = serde_json::to_value(T::default()).unwrap_or_default();
    let text = text::decode(bytes).unwrap_or_default();
    let mut header = records(&text).next().map(|(_, header)| names(&header)).unwrap_or_default();
    header.retain(|name| !name.is_empty() && known.get(name).is_none());
    header
}

/// The rows that are neither empty nor comments, with their line numbers.
fn records(text: &str) -> impl Iterator<Item = (u64, StringRecord)> {
    // Comments become blank rows, because the reader's line numbers are wrong after lines that it skips.
    let lines = text.lines().map(|line| if line.is_empty() || is_comment(line) { " " } else { line });
    let text = lines.collect::<Vec<_>>().join("\n");
    let separator = text.trim_start().bytes().find(|byte| b",;\t|".contains(byte)).unwrap_or(b',');
    let mut builder = csv::ReaderBuilder::new();
    builder.trim(csv::Trim::All).delimiter(separator).has_headers(false).flexible(true);
    // A flexible reader of valid UTF-8 in memory has no errors.
    let records = builder.from_reader(std::io::Cursor::new(text)).into_records().flatten();
    records
        .filter(|record| record.iter().any(|cell| !cell.is_empty()))
        .map(|record| (record.position().map_or(0, csv::Position::line), record))
}

/// A spreadsheet's error such as `#REF!`, `#N/A` or `####` is no comment, because its row must not vanish.
fn is_comment(line: &str) -> bool {
    let Some((cell, _)) = line.split_once([',', ';', '\t']) else { return line.starts_with('#') };
    let is_error = cell.ends_with(['!', '?']) || cell.ends_with("##") || cell.starts_with("#N");
    let is_prose = cell.contains(|c: char| c.is_lowercase() || c == ' ');
    cell.starts_with('#') && (is_prose || !is_error)
}

/// The field names for a header: `Submit s` becomes `submit_s`.
fn names(header: &StringRecord) -> Vec<String> {
    header.iter().map(|title| title.to_lowercase().replace([' ', '-'], "_")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Row {
        nodes: u32,
        user: String,
        #[serde(default)]
        hours: f64,
    }

    fn read(bytes: &[u8]) -> Result<Vec<Row>, String> {
        rows(bytes, "f.csv", |_| Ok(())).map_err(|e| e.to_string())
    }

    fn wide(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(order).collect()
    }

    #[test]
    fn a_table_means_the_same_however_it_was_saved() {
        let plain = "nodes,user,hours\n2,änn,1.5\n120,7.0,\n";
        let rows = vec![
            Row { nodes: 2, user: "änn".into(), hours: 1.5 },
            Row { nodes: 120, user: "7.0".into(), hours: 0.0 },
        ];
        assert_eq!(read(plain.as_bytes()).as_ref(), Ok(&rows));
        let semicolons = plain.replace(',', ";");
        for text in [
            plain.replace('\n', "\r\n"),
            plain.replace('\n', "\r"),
            plain.replace('\n', "  \n"),
            format!("\u{feff}{plain}"),
            format!("# exported, by hand\n{semicolons}"),
            plain.replace(',', "\t"),
            plain.replace(',', " , "),
            "Nodes,remark,USER,Hours\n2,x,änn,1.5\n120,,7.0,\n".to_owned(),
            "user,nodes,hours\nänn,2,1.5\n7.0,120,\n".to_owned(),
            format!(",,\n{plain},,\n,,\n"),
            plain.replace("120", "# a remark, \"with signs\n#0,bob,3\n120"),
            plain.replace("\n2", ",,\n2").replace("1.5", "1.5,,").replace("7.0,", "7.0,,,"),
        ] {
            assert_eq!(read(text.as_bytes()).as_ref(), Ok(&rows), "{text:?}");
        }
        assert_eq!(read(&wide(plain, u16::to_le_bytes)).as_ref(), Ok(&rows));
        assert_eq!(read(&wide(&semicolons, u16::to_be_bytes)).as_ref(), Ok(&rows));
        assert_eq!(unused::<Row>(b"nodes,remark,user\n"), ["remark"]);
    }

    #[test]
    fn invalid_input_is_reported_and_no_row_is_dropped() {
        for (text, told) in [
            ("nodes,user\n1,a\n#REF!,b\n", "f.csv, line 3, column 1 (nodes): \"#REF!\""),
            ("nodes,user\n1,a\n#BEZUG!,b\n", "line 3"),
            ("nodes,user\n1,a\n#N/A,b\n", "line 3"),
            ("nodes,user\n####,a\n", "line 2"),
            ("nodes,user\n1.5,a\n", "line 2, column 1 (nodes): \"1.5\": expected a whole number"),
            ("nodes,user\n\"1,000\",a\n", "\"1,000\""),
            ("nodes;user\n512.000;a\n", "column 1 (nodes): \"512.000\""),
            ("nodes;user;hours\n1;a;1,5\n", "column 3 (hours): \"1,5\""),
            ("nodes,user\n,a\n", "line 2, column 1 (nodes): the cell is empty"),
            ("nodes,user\n1\n", "line 2: 1 columns, the header has 2"),
            ("nodes,user\n1,a,b\n", "line 2: 3 columns, the header has 2"),
            ("nodes,user,Nodes\n1,a,2\n", "duplicate field `nodes`"),
            ("1,a\n2,b\n", "missing field `nodes`; the header row is \"1,a\""),
            ("Jobs of May\nnodes,user\n1,a\n", "the header must be the first row"),
            ("nodes,user\n", "no row below the header"),
            ("", "no row below the header"),
        ] {
            let error = read(text.as_bytes()).unwrap_err();
            assert!(error.contains(told), "{text:?}: {error}");
        }
        assert!(read(b"nodes,user\n1,\xe4nn\n").unwrap_err().contains("line 2: this is not UTF-8 text"));
        assert!(read(b"PK\x03\x04\0\0").unwrap_err().contains("not a text file"));
    }
}
