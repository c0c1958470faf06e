//! Interprets fuzzer input as a list of edits to valid files.

/// Maximum number of edits per input. Further input is ignored.
const EDITS_MAX: usize = 32;

/// An overwrite of part of a file.
///
/// The encoding takes 6 + n bytes: file u8, offset u24 (little-endian), flags u8 (bit 0 is `fix_checksums`), n u8, and
/// n bytes of data.
pub struct Edit<'b> {
    pub file: usize,
    pub offset: u64,
    pub fix_checksums: bool,
    pub bytes: &'b [u8],
}

/// Parses `input` as a sequence of edits. The data of the last edit may be truncated.
pub fn parse_edits(mut input: &[u8]) -> Vec<Edit<'_>> {
    let mut edits = Vec::new();
    while let ([file, a, b, c, flags, count, rest @ ..], true) = (input, edits.len() < EDITS_MAX) {
        let (bytes, tail) = rest.split_at(rest.len().min(usize::from(*count)));
        let offset = u64::from(u32::from_le_bytes([*a, *b, *c, 0]));
        edits.push(Edit { file: usize::from(*file), offset, fix_checksums: flags & 1 == 1, bytes });
        input = tail;
    }
    edits
}

/// Returns whether `input` overwrites any byte. Other input does not count as accepted, because the files stay valid.
pub fn has_edits(input: &[u8]) -> bool {
    parse_edits(input).iter().any(|edit| !edit.bytes.is_empty())
}

/// Encodes one edit in the format that [`parse_edits`] reads.
pub fn encode_edit(file: u8, offset: u32, flags: u8, bytes: &[u8]) -> Vec<u8> {
    let [a, b, c, _] = offset.to_le_bytes();
    [&[file, a, b, c, flags, bytes.len() as u8], bytes].concat()
}

/// Returns the seed inputs of the `log` and `tree` targets.
pub fn sample_edits() -> Vec<Vec<u8>> {
    vec![
        encode_edit(0, 0, 0, b"x"),
        encode_edit(0, 4096, 1, b"RKLB\x03\0\x03\0"),
        encode_edit(0, 4096 + 496, 1, &9u64.to_le_bytes()),
        [encode_edit(0, 8192 + 64, 1, &[2, 3, 0, 0, 255, 255, 0, 0]), encode_edit(0, 8192 + 48, 1, &[0; 4])].concat(),
        encode_edit(1, 100, 0, &[0; 64]),
        encode_edit(2, 16, 0, b"\xff\xff"),
    ]
}
