//! Encodes primitive types and composite field lists in their shortest form. [AMQP10 1.6]

use bytes::{BufMut, BytesMut};

/// Appends values to a buffer.
#[derive(Debug)]
pub(super) struct Writer<'a> {
    out: &'a mut BytesMut,
}

impl<'a> Writer<'a> {
    pub(super) const fn new(out: &'a mut BytesMut) -> Self {
        Self { out }
    }

    pub(super) fn octets(&mut self, bytes: &[u8]) {
        self.out.put_slice(bytes);
    }

    pub(super) fn with_code(&mut self, code: u8, bytes: &[u8]) {
        self.out.put_u8(code);
        self.out.put_slice(bytes);
    }

    pub(super) fn uint(&mut self, number: u32) {
        match u8::try_from(number) {
            Ok(0) => self.out.put_u8(0x43),
            Ok(small) => self.octets(&[0x52, small]),
            Err(_) => self.with_code(0x70, &number.to_be_bytes()),
        }
    }

    pub(super) fn ulong(&mut self, number: u64) {
        match u8::try_from(number) {
            Ok(0) => self.out.put_u8(0x44),
            Ok(small) => self.octets(&[0x53, small]),
            Err(_) => self.with_code(0x80, &number.to_be_bytes()),
        }
    }

    /// Writes a binary, string or symbol. `code` is the format code of the short form; that of the
    /// long form is `code | 0x10`.
    pub(super) fn variable(&mut self, code: u8, bytes: &[u8]) {
        match u8::try_from(bytes.len()) {
            Ok(size) => self.octets(&[code, size]),
            Err(_) => {
                let size = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
                self.with_code(code | 0x10, &size.to_be_bytes());
            }
        }
        self.octets(bytes);
    }

    /// Writes a list or map of `count` values. `code` is the format code of the short form; that of
    /// the long form is `code | 0x10`.
    pub(super) fn compound(&mut self, code: u8, count: usize, write: impl FnOnce(&mut Writer<'_>)) {
        let mut body = BytesMut::new();
        write(&mut Writer::new(&mut body));
        self.sized(code, count, &body);
    }

    fn sized(&mut self, code: u8, count: usize, body: &[u8]) {
        let size = body.len().saturating_add(1);
        match (u8::try_from(size), u8::try_from(count)) {
            (Ok(size), Ok(count)) => self.octets(&[code, size, count]),
            _ => {
                let size = u32::try_from(body.len().saturating_add(4)).unwrap_or(u32::MAX);
                let count = u32::try_from(count).unwrap_or(u32::MAX);
                self.with_code(code | 0x10, &size.to_be_bytes());
                self.octets(&count.to_be_bytes());
            }
        }
        self.octets(body);
    }

    /// Writes an array of symbols.
    pub(super) fn symbols(&mut self, symbols: &[&str]) {
        let mut body = BytesMut::new();
        body.put_u8(0xb3);
        for symbol in symbols {
            body.put_u32(u32::try_from(symbol.len()).unwrap_or(u32::MAX));
            body.put_slice(symbol.as_bytes());
        }
        self.sized(0xe0, symbols.len(), &body);
    }

    /// Writes an array of encoded values. Returns `false`, and writes nothing, unless they have one
    /// type. An empty array is one of symbols.
    pub(super) fn array(&mut self, elements: impl ExactSizeIterator<Item = Vec<u8>>) -> bool {
        let count = elements.len();
        let mut body = BytesMut::new();
        let mut array_code = None;
        body.put_u8(0xb3);
        for element in elements {
            let code = put_widest(&element, &mut body);
            if code.is_none() || array_code.is_some() && array_code != code {
                return false;
            }
            array_code = code;
        }
        if let (Some(first), Some(code)) = (body.first_mut(), array_code) {
            *first = code;
        }
        self.sized(0xe0, count, &body);
        true
    }

    /// Writes a described list.
    pub(super) fn described(&mut self, code: u64, write: impl FnOnce(&mut FieldList)) {
        self.octets(&[0x00]);
        self.ulong(code);
        let mut list = FieldList::default();
        write(&mut list);
        if list.trimmed_count == 0 {
            return self.octets(&[0x45]);
        }
        list.body.truncate(list.trimmed_bytes);
        self.sized(0xc0, list.trimmed_count, &list.body);
    }
}

/// Appends the data of an encoded value in the widest encoding of its type, which all elements of
/// an array can share. Returns its format code, or `None` for a null or described value.
fn put_widest(encoded: &[u8], out: &mut BytesMut) -> Option<u8> {
    let (&code, data) = encoded.split_first()?;
    let small = data.first().copied().unwrap_or(0);
    let code = match (code, data) {
        (0x00 | 0x40, _) => return None,
        (0x45, _) => {
            out.put_u32(4);
            out.put_u32(0);
            0xd0
        }
        (0x41 | 0x42, _) => {
            out.put_u8((code == 0x41).into());
            0x56
        }
        (0x43 | 0x52, _) => {
            out.put_u32(small.into());
            0x70
        }
        (0x44 | 0x53, _) => {
            out.put_u64(small.into());
            0x80
        }
        (0xa0..=0xaf, [size, bytes @ ..]) => {
            out.put_u32((*size).into());
            out.put_slice(bytes);
            code | 0x10
        }
        (0xc0..=0xcf | 0xe0, [size, count, items @ ..]) => {
            // The size includes the count, which grows by three bytes.
            out.put_u32(u32::from(*size).saturating_add(3));
            out.put_u32((*count).into());
            out.put_slice(items);
            code | 0x10
        }
        _ => {
            out.put_slice(data);
            code
        }
    };
    Some(code)
}

/// A builder for the fields of a composite type. Trailing null fields are omitted.
#[derive(Debug, Default)]
pub(super) struct FieldList {
    body: BytesMut,
    count: usize,
    trimmed_count: usize,
    trimmed_bytes: usize,
}

impl FieldList {
    /// Appends a field, or null for `None`.
    pub(super) fn field<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Writer<'_>, T)) {
        self.count = self.count.saturating_add(1);
        match value {
            None => self.body.put_u8(0x40),
            Some(value) => {
                write(&mut Writer::new(&mut self.body), value);
                self.trimmed_count = self.count;
                self.trimmed_bytes = self.body.len();
            }
        }
    }

    pub(super) fn skip(&mut self) {
        self.field(None::<()>, |_, ()| {});
    }

    /// Appends an optional boolean whose default is false.
    pub(super) fn flag(&mut self, set: bool) {
        self.field(set.then_some(()), |writer, ()| writer.octets(&[0x41]));
    }

    /// Appends a mandatory boolean.
    pub(super) fn boolean(&mut self, set: bool) {
        let code = if set { 0x41 } else { 0x42 };
        self.field(Some(code), |writer, code| writer.octets(&[code]));
    }

    pub(super) fn ubyte(&mut self, number: Option<u8>) {
        self.field(number, |writer, value| writer.octets(&[0x50, value]));
    }

    pub(super) fn ushort(&mut self, number: Option<u16>) {
        self.field(number, |writer, value| {
            writer.with_code(0x60, &value.to_be_bytes())
        });
    }

    pub(super) fn uint(&mut self, number: Option<u32>) {
        self.field(number, |writer, value| writer.uint(value));
    }

    pub(super) fn ulong(&mut self, number: Option<u64>) {
        self.field(number, |writer, value| writer.ulong(value));
    }

    pub(super) fn timestamp(&mut self, millis: Option<i64>) {
        self.field(millis, |writer, value| {
            writer.with_code(0x83, &value.to_be_bytes())
        });
    }

    pub(super) fn string(&mut self, text: Option<&str>) {
        self.field(text, |writer, value| {
            writer.variable(0xa1, value.as_bytes())
        });
    }

    pub(super) fn symbol(&mut self, text: Option<&str>) {
        self.field(text, |writer, value| {
            writer.variable(0xa3, value.as_bytes())
        });
    }

    pub(super) fn binary(&mut self, bytes: Option<&[u8]>) {
        self.field(bytes, |writer, value| writer.variable(0xa0, value));
    }

    pub(super) fn symbols(&mut self, symbols: &[Box<str>]) {
        let symbols: Vec<&str> = symbols.iter().map(|symbol| &**symbol).collect();
        let field = (!symbols.is_empty()).then_some(symbols);
        self.field(field, |writer, symbols| writer.symbols(&symbols));
    }
}
