//! A tolerant reader for tables saved by spreadsheets. It accepts UTF-8 and UTF-16; commas,
//! semicolons, tabs or bars as separators; title rows; extra columns; column names in any case; and
//! `120.0` or `1.2e+02` for 120.
//! Lines that begin with `#` are comments. Only comments and empty rows are skipped.

use crate::trace::TraceError;
use csv::StringRecord;
use firefly_types::text::{self, NotText};
use serde::de::DeserializeOwned;
use serde::{Deserializer, forward_to_deserialize_any};

/// The header must be within this many rows.
const MAX_HEADER_ROW: usize = 20;

/// A file's text and its detected layout.
struct Table<'a> {
    file: &'a str,
    text: String,
    separator: u8,
    /// The index and name of each known column.
    columns: Vec<(usize, &'static str)>,
    width: usize,
    unused: Vec<String>,
    /// The number of rows up to and including the header.
    above: usize,
}

/// Reads all rows. `check` validates each row, and returns the invalid column's name and the
/// problem.
pub(crate) fn rows<T: DeserializeOwned>(
    bytes: &[u8],
    file: &str,
    check: impl Fn(&T) -> Result<(), (&'static str, String)>,
) -> Result<Vec<T>, TraceError> {
    let table = Table::open::<T>(bytes, file)?;
    let mut all = Vec::new();
    table.refuse_formula_errors()?;
    let records = table.records(usize::MAX)?;
    let last = records.last().map(|(line, _)| *line);
    for (line, record) in records.into_iter().skip(table.above) {
        table.refuse_totals(line, &record, last == Some(line))?;
        let row: T = table.row(line, &record)?;
        check(&row).map_err(|(column, what)| table.wrong(line, column, what))?;
        all.push(row);
    }
    if all.is_empty() { Err(table.whole("there is no row below the header".into())) } else { Ok(all) }
}

/// The file's columns that `T` does not have.
pub(crate) fn unused<T: DeserializeOwned>(bytes: &[u8]) -> Vec<String> {
    Table::open::<T>(bytes, "").map(|table| table.unused).unwrap_or_default()
}

impl<'a> Table<'a> {
    fn open<T: DeserializeOwned>(bytes: &[u8], file: &'a str) -> Result<Self, TraceError> {
        let known = fields::<T>();
        let mut table = Self {
            file,
            text: String::new(),
            separator: b',',
            columns: Vec::new(),
            width: 0,
            unused: Vec::new(),
            above: 0,
        };
        table.text = text_of(bytes).map_err(|NotText { line, what }| TraceError::File {
            file: file.into(),
            line,
            what: what.into(),
        })?;
        // The header is the first row with two known names, or with the only one. Use the separator
        // that finds the most names.
        let named = |cells: &StringRecord| cells.iter().filter(|cell| field(known, cell).is_some()).count();
        let mut best = (0, 0, b',');
        for separator in [b',', b';', b'\t', b'|'] {
            table.separator = separator;
            let Ok(records) = table.records(MAX_HEADER_ROW) else { continue };
            let enough = known.len().min(2);
            let header = records.iter().position(|(_, cells)| named(cells) >= enough);
            if let Some(at) = header.filter(|at| named(&records[*at].1) > best.0) {
                best = (named(&records[at].1), at, separator);
            }
        }
        let (found, at, separator) = best;
        table.separator = separator;
        let records = table.records(MAX_HEADER_ROW)?;
        if found == 0 {
            let what = format!("no header found: the expected columns are {}", known.join(", "));
            return Err(TraceError::File {
                file: file.into(),
                line: records.first().map(|(line, _)| *line),
                what,
            });
        }
        let (line, header) = &records[at];
        for (place, name) in header.iter().enumerate() {
            match field(known, name) {
                Some(name) if table.columns.iter().any(|(_, other)| *other == name) => {
                    return Err(table.wrong(*line, name, "two columns have this name".into()));
                }
                Some(name) => table.columns.push((place, name)),
                None if name.trim().is_empty() => {}
                None => table.unused.push(name.trim().to_owned()),
            }
        }
        table.width = header.len();
        table.above = at + 1;
        Ok(table)
    }

    /// The first non-empty rows, with their line numbers.
    fn records(&self, max_rows: usize) -> Result<Vec<(u64, StringRecord)>, TraceError> {
        let mut reader = csv::ReaderBuilder::new()
            .trim(csv::Trim::All)
            .comment(Some(b'#'))
            .delimiter(self.separator)
            .has_headers(false)
            .flexible(true)
            .from_reader(self.text.as_bytes());
        let mut all = Vec::new();
        let mut records = reader.records();
        while all.len() < max_rows {
            let Some(record) = records.next() else { break };
            let record = record.map_err(|e| self.whole(e.to_string()))?;
            if record.iter().any(|cell| !cell.is_empty()) {
                // Not for blank rows: each would scan all blank rows after it.
                let line = record.position().map_or(0, |at| self.line(at));
                all.push((line, record));
            }
        }
        Ok(all)
    }

    /// Rejects spreadsheet formula errors, which look like comments but are data rows.
    fn refuse_formula_errors(&self) -> Result<(), TraceError> {
        for (line, text) in (1..).zip(self.text.lines()) {
            let cell = text.split(char::from(self.separator)).next().unwrap_or_default().trim();
            if is_formula_error(cell) {
                let what = format!(
                    "{cell} is a spreadsheet formula error, not a comment: fix or remove \
                         the row"
                );
                return Err(TraceError::File { file: self.file.into(), line: Some(line), what });
            }
        }
        Ok(())
    }

    /// Rejects a row of totals, which would be read as one huge job or node. In a known column the
    /// label could be a user's name, so there it counts only in the last row.
    fn refuse_totals(&self, line: u64, record: &StringRecord, last: bool) -> Result<(), TraceError> {
        let Some((place, cell)) = record.iter().enumerate().find(|(_, cell)| !cell.is_empty()) else {
            return Ok(());
        };
        let read = self.columns.iter().any(|(at, _)| *at == place);
        if (read && !last) || !means_total(cell) {
            return Ok(());
        }
        let what = format!("{cell:?} starts a row of totals, not data: remove the row");
        Err(TraceError::File { file: self.file.into(), line: Some(line), what })
    }

    /// The line number of a record. Its reported position precedes any comments and empty lines.
    fn line(&self, at: &csv::Position) -> u64 {
        let rest = self.text.as_bytes().get(at.byte() as usize..).unwrap_or_default();
        let skipped =
            rest.split(|b| *b == b'\n').take_while(|l| l.trim_ascii().is_empty() || l.starts_with(b"#"));
        at.line() + skipped.count() as u64
    }

    fn row<T: DeserializeOwned>(&self, line: u64, record: &StringRecord) -> Result<T, TraceError> {
        let beyond = record.iter().skip(self.width).any(|cell| !cell.is_empty());
        if beyond || record.len() < self.width {
            let what = format!("{} columns, the header has {}", record.len(), self.width);
            return Err(TraceError::File { file: self.file.into(), line: Some(line), what });
        }
        // An empty cell counts as missing.
        let cell = |place: usize| record.get(place).unwrap_or_default();
        let mut columns = self.columns.clone();
        columns.retain(|(place, _)| !cell(*place).is_empty());
        let header: StringRecord = columns.iter().map(|(_, name)| *name).collect();
        let mut cells: Vec<String> = columns.iter().map(|(place, _)| cell(*place).to_owned()).collect();
        let mut tried = vec![false; cells.len()];
        loop {
            let error = match StringRecord::from(cells.clone()).deserialize(Some(&header)) {
                Ok(row) => return Ok(row),
                Err(error) => error,
            };
            let csv::ErrorKind::Deserialize { err, .. } = error.kind() else {
                return Err(self.whole(error.to_string()));
            };
            let what = err.kind().to_string();
            let at = err.field().and_then(|at| usize::try_from(at).ok()).filter(|at| *at < cells.len());
            let Some(at) = at.or_else(|| unknown_word::<T>(&header, &cells, &what)) else {
                // A column is missing, or empty in this row.
                return Err(TraceError::File { file: self.file.into(), line: Some(line), what });
            };
            let value = cell(columns[at].0);
            let wrong = |what: &str| self.wrong(line, columns[at].1, format!("{value:?}: {what}"));
            if self.separator != b',' && may_be_thousands(value) {
                return Err(wrong("these may be thousands or decimals: write the number with digits only"));
            }
            let Some(other) = self.other_spelling(&cells[at]).filter(|_| !tried[at]) else {
                return Err(wrong(&what));
            };
            (cells[at], tried[at]) = (other, true);
        }
    }

    /// An alternative spelling of a cell that failed to parse: `120.0` becomes `120`, and `Done`
    /// becomes `done`. A decimal comma is accepted unless commas separate the fields.
    fn other_spelling(&self, cell: &str) -> Option<String> {
        let number = if self.separator == b',' { cell.to_owned() } else { cell.replace(',', ".") };
        // Every integer below this bound is exact in an `f64`.
        let exact = |n: &f64| n.fract() == 0.0 && n.abs() < 9e15;
        let power = number.contains(['e', 'E']).then(|| number.parse::<f64>().ok()).flatten().filter(exact);
        let other = match (power, number.split_once('.')) {
            (Some(n), _) => format!("{n:.0}"),
            (None, Some((whole, rest))) if rest.bytes().all(|b| b == b'0') => whole.to_owned(),
            (None, Some(_)) => number,
            (None, None) => cell.to_lowercase(),
        };
        (other != cell).then_some(other)
    }

    fn wrong(&self, line: u64, name: &'static str, what: String) -> TraceError {
        let place = self.columns.iter().find(|(_, known)| *known == name).map_or(0, |(place, _)| place + 1);
        TraceError::Field { file: self.file.into(), line, column: format!("{place} ({name})"), what }
    }

    fn whole(&self, what: String) -> TraceError {
        TraceError::File { file: self.file.into(), line: None, what }
    }
}

/// Finds the cell with an unknown enum value. The parser's error names the value but not the
/// column, and several columns may hold that value, so each cell is parsed alone.
fn unknown_word<T: DeserializeOwned>(header: &StringRecord, cells: &[String], what: &str) -> Option<usize> {
    header.iter().zip(cells).position(|(name, cell)| {
        let alone = StringRecord::from(vec![cell]).deserialize::<T>(Some(&StringRecord::from(vec![name])));
        what.contains(&format!("`{cell}`")) && alone.is_err_and(|e| e.to_string().ends_with(what))
    })
}

/// `512.000` means 512 or 512,000, depending on the locale.
fn may_be_thousands(cell: &str) -> bool {
    let Some((whole, "000")) = cell.split_once(['.', ',']) else { return false };
    whole.parse::<i16>().is_ok_and(|n| (1..1_000).contains(&n.unsigned_abs()))
}

/// The field that a column title refers to.
fn field(known: &'static [&'static str], title: &str) -> Option<&'static str> {
    let title = title.trim().replace([' ', '-'], "_");
    known.iter().find(|name| name.eq_ignore_ascii_case(&title)).copied()
}

/// `#REF!`, `#N/A`, `#NAME?` in any language, and the `####` of a column that was too narrow.
fn is_formula_error(cell: &str) -> bool {
    let Some(rest) = cell.trim_matches('"').strip_prefix('#') else { return false };
    let word = |text: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_uppercase() || c.is_ascii_digit() || c == '/')
    };
    ["N/A", "NV", "N/D"].contains(&rest)
        || rest.strip_suffix(['!', '?']).is_some_and(word)
        || (rest.len() > 1 && rest.bytes().all(|b| b == b'#'))
}

/// Whether a cell is a common label for a row of totals.
fn means_total(cell: &str) -> bool {
    const WORDS: [&str; 12] = [
        "total",
        "totals",
        "grand total",
        "subtotal",
        "sum",
        "summe",
        "gesamt",
        "ergebnis",
        "gesamtergebnis",
        "totale",
        "合计",
        "总计",
    ];
    WORDS.contains(&cell.trim_end_matches([':', ' ']).to_lowercase().as_str())
}

/// Decodes the text, and disables Excel's `sep=` line.
fn text_of(bytes: &[u8]) -> Result<String, NotText> {
    let text = text::decode(bytes)?;
    let first = text.lines().next().unwrap_or_default().trim();
    let told = first.len() == 5 && first.to_ascii_lowercase().starts_with("sep=");
    // It becomes a comment, so that line numbers stay correct.
    Ok(if told { format!("#{}", &text[1..]) } else { text })
}

/// The field names that a struct deserialises.
fn fields<T: DeserializeOwned>() -> &'static [&'static str] {
    struct Names<'a>(&'a mut &'static [&'static str]);
    impl<'de> Deserializer<'de> for Names<'_> {
        type Error = serde::de::value::Error;

        fn deserialize_any<V: serde::de::Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(serde::de::Error::custom("only the names are wanted"))
        }

        fn deserialize_struct<V: serde::de::Visitor<'de>>(
            self,
            _: &'static str,
            fields: &'static [&'static str],
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            *self.0 = fields;
            self.deserialize_any(visitor)
        }

        forward_to_deserialize_any! {
            bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
            newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }
    let mut names: &'static [&'static str] = &[];
    // This always fails, after recording the names.
    let _ = T::deserialize(Names(&mut names));
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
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
        let german = "nodes;user;hours\n2;änn;1,5\n120,0;7.0;\n";
        for text in [
            plain.replace('\n', "\r\n"),
            plain.replace('\n', "\r"),
            format!("\u{feff}{plain}"),
            german.to_owned(),
            format!("sep=;\n{german}"),
            plain.replace(',', "\t"),
            plain.replace("120", "120.0"),
            plain.replace("120", "120.000"),
            plain.replace("120", "1.2e+02"),
            plain.replace(',', " , "),
            "Nodes,remark,USER,Hours\n2,x,änn,1.5\n120,,7.0,\n".to_owned(),
            "user,nodes,hours\nänn,2,1.5\n7.0,120,\n".to_owned(),
            format!("Jobs of May,,\n,,\n{plain},,\n,,\n"),
            plain.replace("120", "# a remark, \"with signs\n#0,bob,3\n120"),
            plain.replace("\n2", ",,\n2").replace("1.5", "1.5,,").replace("7.0,", "7.0,,,"),
        ] {
            assert_eq!(read(text.as_bytes()).as_ref(), Ok(&rows), "{text:?}");
        }
        assert_eq!(read(&wide(plain, u16::to_le_bytes)).as_ref(), Ok(&rows));
        assert_eq!(read(&wide(german, u16::to_be_bytes)).as_ref(), Ok(&rows));
        assert_eq!(unused::<Row>(b"nodes,remark,user\n"), ["remark"]);
    }

    #[test]
    fn words_are_read_in_any_letter_case_and_names_keep_theirs() {
        let read = |end: &str| {
            let text = format!("submit_s,user,nodes,gpus,run_s,end\n0,{end},1,1,60,{end}\n");
            rows::<crate::Task>(text.as_bytes(), "f.csv", |_| Ok(())).map_err(|e| e.to_string())
        };
        let task = &read("FAILED").unwrap()[0];
        assert_eq!((task.user.as_str(), task.end), ("FAILED", crate::End::Failed));
        let error = read("Lost").unwrap_err();
        assert!(error.contains("line 2, column 6 (end): \"Lost\"") && error.contains("`failed`"), "{error}");
    }

    #[test]
    fn invalid_input_is_reported_and_no_row_is_dropped() {
        for (text, told) in [
            ("nodes,user\n1,a\n#REF!,b\n", "f.csv, line 3: #REF!"),
            ("nodes,user\n1,a\n#BEZUG!,b\n", "line 3"),
            ("nodes,user\n1,a\n#N/A,b\n", "line 3"),
            ("nodes,user\n####,a\n", "line 2"),
            ("nodes,user\n1.5,a\n", "line 2, column 1 (nodes): \"1.5\""),
            ("nodes,user\n\"1,000\",a\n", "\"1,000\""),
            ("nodes;user\n1.234;a\n", "\"1.234\""),
            ("nodes;user\n512.000;a\n", "column 1 (nodes): \"512.000\": these may be thousands"),
            ("nodes\tuser\n512,000\ta\n", "\"512,000\": these may be thousands"),
            ("nodes,user\n,a\n", "line 2: missing field `nodes`"),
            ("nodes,user\n1\n", "line 2: 1 columns, the header has 2"),
            ("nodes,user\n1,a,b\n", "line 2: 3 columns, the header has 2"),
            ("nodes,user,Nodes\n1,a,2\n", "two columns"),
            ("1,a\n2,b\n", "line 1: no header found: the expected columns are nodes, user, hours"),
            ("nodes,user\n", "no row below the header"),
            ("", "no header"),
        ] {
            let error = read(text.as_bytes()).unwrap_err();
            assert!(error.contains(told), "{text:?}: {error}");
        }
        assert!(read(b"nodes,user\n1,\xe4nn\n").unwrap_err().contains("line 2: this is not UTF-8 text"));
        assert!(read(b"PK\x03\x04\0\0").unwrap_err().contains("not a text file"));
    }
}
