//! RESP encoding of replies and commands.

use super::Version;

/// Appends the header of an array. The caller must append `elements` values after it.
pub fn array(out: &mut Vec<u8>, elements: usize) {
    header(out, b'*', elements);
}

/// Appends the header of a map with `pairs` entries. RESP2 has no maps, so it uses a flat array.
pub fn map(out: &mut Vec<u8>, version: Version, pairs: usize) {
    match version {
        Version::Two => header(out, b'*', pairs * 2),
        Version::Three => header(out, b'%', pairs),
    }
}

/// Appends the header of an out-of-band message with `elements` values: a push in RESP3, and an array in RESP2.
pub fn push(out: &mut Vec<u8>, version: Version, elements: usize) {
    header(out, if version == Version::Three { b'>' } else { b'*' }, elements);
}

/// Returns `words` as an array of bulk strings, which is the form of a command.
pub fn command(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut out = Vec::new();
    array(&mut out, words.len());
    words.iter().for_each(|word| bulk(&mut out, word.as_ref()));
    out
}

/// Appends a bulk string, which may contain any bytes.
pub fn bulk(out: &mut Vec<u8>, text: &[u8]) {
    header(out, b'$', text.len());
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

/// Appends the header of a set with `members` members. RESP2 has no sets, so it uses an array.
pub fn set(out: &mut Vec<u8>, version: Version, members: usize) {
    header(out, if version == Version::Three { b'~' } else { b'*' }, members);
}

/// Appends a pair of a map whose name and value are strings.
pub fn field(out: &mut Vec<u8>, name: &str, value: &str) {
    bulk(out, name.as_bytes());
    bulk(out, value.as_bytes());
}

/// Appends the status `OK`.
pub fn ok(out: &mut Vec<u8>) {
    simple(out, "OK");
}

/// Appends a verbatim string, or a bulk string in RESP2. The name of its `format` is cut or padded to 3 bytes.
pub fn verbatim(out: &mut Vec<u8>, version: Version, format: &[u8], text: &[u8]) {
    match version {
        Version::Two => bulk(out, text),
        Version::Three => {
            header(out, b'=', text.len() + 4);
            out.extend(format.iter().chain(b"   ").take(3));
            line(out, b':', text);
        }
    }
}

/// Appends a null.
pub fn null(out: &mut Vec<u8>, version: Version) {
    out.extend_from_slice(match version {
        Version::Two => b"$-1\r\n",
        Version::Three => b"_\r\n",
    });
}

/// Appends a null in place of an array.
pub fn null_array(out: &mut Vec<u8>, version: Version) {
    out.extend_from_slice(match version {
        Version::Two => b"*-1\r\n",
        Version::Three => b"_\r\n",
    });
}

/// Appends an integer.
pub fn integer(out: &mut Vec<u8>, number: i64) {
    line(out, b':', number.to_string().as_bytes());
}

/// Appends a simple string such as `OK`. `word` must not contain CR or LF.
pub fn simple(out: &mut Vec<u8>, word: &str) {
    line(out, b'+', word.as_bytes());
}

/// Appends an error. The first word of `message` is the error code. Control characters are replaced by spaces.
pub fn error(out: &mut Vec<u8>, message: &str) {
    let safe: Vec<u8> = message.bytes().map(|byte| if byte.is_ascii_control() { b' ' } else { byte }).collect();
    line(out, b'-', &safe);
}

/// Returns `message` encoded as an error reply, like [`error()`].
pub fn error_reply(message: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.len() + 3);
    error(&mut out, message);
    out
}

/// Appends a value of the type `kind` that consists of one line.
pub fn line(out: &mut Vec<u8>, kind: u8, text: &[u8]) {
    out.push(kind);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

fn header(out: &mut Vec<u8>, kind: u8, number: usize) {
    // Format on the stack to avoid an allocation: every value has a header.
    line(out, kind, number.format_into(&mut std::fmt::NumBuffer::new()).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_encoded_in_resp2_and_resp3() {
        let encode = |version| {
            let mut out = Vec::new();
            map(&mut out, version, 1);
            verbatim(&mut out, version, b"txt", b"hi");
            null(&mut out, version);
            integer(&mut out, -7);
            simple(&mut out, "OK");
            bulk(&mut out, &[b'x'; 10]);
            error(&mut out, "ERR a\r\nb");
            String::from_utf8(out).unwrap()
        };
        assert_eq!(encode(Version::Two), "*2\r\n$2\r\nhi\r\n$-1\r\n:-7\r\n+OK\r\n$10\r\nxxxxxxxxxx\r\n-ERR a  b\r\n");
        assert_eq!(
            encode(Version::Three),
            "%1\r\n=6\r\ntxt:hi\r\n_\r\n:-7\r\n+OK\r\n$10\r\nxxxxxxxxxx\r\n-ERR a  b\r\n"
        );
    }
}
