//! The `--format` of `squeue` and `sinfo`.

use firefly_context::Usage;
use firefly_types::text::visible;

const MAX_WIDTH: usize = 1_000;

/// A column that a command supports.
pub(super) struct Field<T: ?Sized> {
    /// The letter after `%` in `--format`.
    pub(super) code: char,
    /// The name in `--Format`.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) text: fn(&T) -> String,
}

impl<T: ?Sized> Field<T> {
    pub(super) const fn new(
        code: char,
        name: &'static str,
        title: &'static str,
        text: fn(&T) -> String,
    ) -> Self {
        Self { code, name, title, text }
    }
}

enum Width {
    /// No padding.
    Natural,
    Fixed(usize),
    /// The width of the column's longest text.
    Longest,
}

struct Column<'a, T: ?Sized> {
    prefix: String,
    right: bool,
    width: Width,
    field: &'a Field<T>,
}

/// A parsed output format.
pub(super) struct Columns<'a, T: ?Sized> {
    columns: Vec<Column<'a, T>>,
    trailer: String,
}

impl<'a, T: ?Sized> Columns<'a, T> {
    /// The columns of `--Format` if that is given, and otherwise those of `--format`.
    pub(super) fn new(names: Option<&str>, codes: &str, known: &'a [Field<T>]) -> Result<Self, Usage> {
        names.map_or_else(|| Self::by_codes(codes, known), |names| Self::by_names(names, known))
    }

    /// Parses a format such as `%.18i %9P|%R`.
    pub(super) fn by_codes(format: &str, known: &'a [Field<T>]) -> Result<Self, Usage> {
        let (mut columns, mut prefix, mut rest) = (Vec::new(), String::new(), format.chars().peekable());
        while let Some(c) = rest.next() {
            if c != '%' {
                prefix.push(c);
                continue;
            }
            let right = rest.next_if_eq(&'.').is_some();
            let digits: String =
                std::iter::from_fn(|| rest.next_if(|c| c.is_ascii_digit() || *c == '#')).collect();
            let code = rest.next().unwrap_or(' ');
            let field = known
                .iter()
                .find(|field| field.code == code)
                .ok_or_else(|| unknown(&format!("%{code}"), known))?;
            columns.push(Column { prefix: std::mem::take(&mut prefix), right, width: width(&digits), field });
        }
        Ok(Self { columns, trailer: prefix })
    }

    /// Parses a format such as `JobID:.10,Name:30|,State`.
    pub(super) fn by_names(format: &str, known: &'a [Field<T>]) -> Result<Self, Usage> {
        let (mut columns, mut prefix) = (Vec::new(), String::new());
        for item in format.split(',') {
            let (name, shape) = item.split_once(':').unwrap_or((item, "20"));
            let field = known
                .iter()
                .find(|f| f.name.eq_ignore_ascii_case(name))
                .ok_or_else(|| unknown(name, known))?;
            let (right, shape) = shape.strip_prefix('.').map_or((false, shape), |shape| (true, shape));
            let (digits, suffix) =
                shape.split_at(shape.find(|c: char| !c.is_ascii_digit()).unwrap_or(shape.len()));
            columns.push(Column {
                prefix: std::mem::replace(&mut prefix, suffix.to_owned()),
                right,
                width: width(digits),
                field,
            });
        }
        Ok(Self { columns, trailer: prefix })
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = &'a Field<T>> {
        self.columns.iter().map(|column| column.field)
    }

    /// One line per row, after the header if `titles` is set.
    pub(super) fn lines<'r>(&self, rows: impl IntoIterator<Item = &'r T>, titles: bool) -> Vec<String>
    where
        T: 'r,
    {
        let mut cells: Vec<Vec<String>> = vec![self.fields().map(|field| field.title.to_owned()).collect()];
        cells.extend(
            rows.into_iter().map(|row| self.fields().map(|f| visible(&(f.text)(row)).into_owned()).collect()),
        );
        let width = |(at, column): (usize, &Column<'a, T>)| match column.width {
            Width::Natural => None,
            Width::Fixed(width) => Some(width),
            Width::Longest => cells.iter().map(|row| row[at].chars().count().min(MAX_WIDTH)).max(),
        };
        let widths: Vec<Option<usize>> = self.columns.iter().enumerate().map(width).collect();
        let line = |row: &Vec<String>| {
            let cell = |((column, width), text): ((&Column<'a, T>, &Option<usize>), &String)| match *width {
                None => format!("{}{text}", column.prefix),
                Some(width) if column.right => format!("{}{text:>width$.width$}", column.prefix),
                Some(width) => format!("{}{text:<width$.width$}", column.prefix),
            };
            let line: String = self.columns.iter().zip(&widths).zip(row).map(cell).collect();
            (line + &self.trailer).trim_end().to_owned()
        };
        cells.iter().skip(usize::from(!titles)).map(line).collect()
    }
}

fn width(digits: &str) -> Width {
    match digits.trim_start_matches('0') {
        "" => Width::Natural,
        "#" => Width::Longest,
        digits => Width::Fixed(digits.parse().unwrap_or(MAX_WIDTH).min(MAX_WIDTH)),
    }
}

fn unknown<T: ?Sized>(wanted: &str, known: &[Field<T>]) -> Usage {
    Usage(format!("unknown column {wanted:?}; available columns: {}", legend(known)))
}

/// A list of all columns, for help and error messages.
pub(super) fn legend<T: ?Sized>(known: &[Field<T>]) -> String {
    known.iter().map(|field| format!("%{} {}", field.code, field.name)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [Field<str>; 2] = [
        Field::new('j', "Name", "NAME", str::to_owned),
        Field::new('n', "Length", "N", |name| name.len().to_string()),
    ];

    #[test]
    fn columns_have_the_requested_width() {
        let rows = ["a long name", "é\n"];
        let codes = |format: &str| Columns::by_codes(format, &KNOWN).unwrap().lines(rows, true);
        assert_eq!(codes("%.6j|%3n|%n>"), ["  NAME|N  |N>", "a long|11 |11>", "   é\\n|3  |3>"]);
        assert_eq!(codes("%#j %n"), ["NAME        N", "a long name 11", "é\\n         3"]);
        let names = |format: &str| Columns::by_names(format, &KNOWN).unwrap().lines(["a"], false);
        assert_eq!(names("name,LENGTH"), [format!("{:20}1", "a")]);
        assert_eq!(names("Name:.3|,Length:;"), ["  a|1;"]);
        assert!(["%z", "%"].iter().all(|invalid| Columns::by_codes(invalid, &KNOWN).is_err()));
        assert!(Columns::by_names("Nmae", &KNOWN).err().is_some_and(|e| e.0.contains("%j Name, %n Length")));
    }

    proptest::proptest! {
        #[test]
        fn the_format_parser_never_panics(format in "(Name|[%.#:,jné0-9]){0,30}") {
            for columns in [Columns::by_codes(&format, &KNOWN), Columns::by_names(&format, &KNOWN)].into_iter().flatten() {
                proptest::prop_assert_eq!(columns.lines(["a"], true).len(), 2);
            }
        }
    }
}
