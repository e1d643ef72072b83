//! Makes every `:authority` acceptable to h2.
//!
//! Envoy sends its cluster name, such as Istio's `outbound|8081||name`, and h2 resets a stream
//! whose authority is not valid in a URI. gabiond never reads the authority, so each literal one
//! is overwritten with tildes as it is received. Frame lengths and HPACK indices do not change,
//! and h2 still validates everything else. The formats are in RFC 9113, section 6.2, and
//! RFC 7541, sections 5 and 6.
//!
//! Two state machines follow the input. [`AuthorityMask`] divides it into frames and finds their
//! header blocks. [`Fields`] walks the HPACK fields in those blocks.
//!
//! A connection passes every read through `AuthorityMask::apply` before h2 sees it. The mask reads
//! each frame header anyway, so it also notes the streams that the client resets.

const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

const NAME: &[u8] = b":authority";
/// [`NAME`] in HPACK's Huffman code.
const NAME_HUFFMAN: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
/// The index of `:authority` in HPACK's static table.
const STATIC_INDEX: usize = 1;
const FIRST_DYNAMIC_INDEX: usize = 62;

/// The bytes that are left of the current frame: before its header block, in it, and after it.
#[derive(Debug)]
struct Remaining {
    before: usize,
    block: usize,
    after: usize,
}

impl Remaining {
    /// Bytes without a header block.
    fn opaque(bytes: usize) -> Self {
        Self {
            before: bytes,
            block: 0,
            after: 0,
        }
    }
}

/// Finds the header blocks in the input of one connection, however the reads split it.
#[derive(Debug)]
pub(super) struct AuthorityMask {
    /// A frame header, and the pad length if there is one.
    header: [u8; HEADER_BYTES + 1],
    /// How many bytes of `header` have arrived.
    filled: usize,
    left: Remaining,
    fields: Fields,
    /// The streams that the client has reset, which h2 reports only while they are open.
    pub(super) cancelled: Vec<u32>,
}

impl Default for AuthorityMask {
    fn default() -> Self {
        Self {
            header: Default::default(),
            filled: 0,
            left: Remaining::opaque(PREFACE_BYTES),
            fields: Fields::default(),
            cancelled: Vec::new(),
        }
    }
}

impl AuthorityMask {
    /// Consumes the next bytes and overwrites the authorities in them.
    pub(super) fn apply(&mut self, mut bytes: &mut [u8]) {
        while !bytes.is_empty() {
            let Remaining {
                before,
                block,
                after,
            } = &mut self.left;
            // The rest of the current frame comes first, and then the next frame's header.
            split(&mut bytes, before);
            self.fields.apply(split(&mut bytes, block));
            split(&mut bytes, after);
            // After a complete header, one more byte is taken as the pad length.
            let part = split(&mut bytes, &mut (HEADER_BYTES - self.filled).max(1));
            self.header[self.filled..][..part.len()].copy_from_slice(part);
            self.filled += part.len();
            self.start_frame();
        }
    }

    /// Divides the payload once the frame header is complete.
    fn start_frame(&mut self) {
        // A frame header has a 24-bit length, a type, flags and a stream id.
        let [a, b, c, kind, flags, stream @ .., pad_length] = self.header;
        let is_padded = kind == HEADERS && flags & PADDED != 0;
        let has_priority = kind == HEADERS && flags & PRIORITY != 0;
        let pad_length_bytes = usize::from(is_padded);
        if self.filled < HEADER_BYTES + pad_length_bytes {
            return;
        }
        self.filled = 0;
        if kind == RST_STREAM {
            self.cancelled.push(u32::from_be_bytes(stream));
        }
        let length = (u32::from_be_bytes([0, a, b, c]) as usize).saturating_sub(pad_length_bytes);
        let before = if has_priority { PRIORITY_BYTES } else { 0 };
        let after = if is_padded {
            usize::from(pad_length)
        } else {
            0
        };
        self.left = match (kind, length.checked_sub(before + after)) {
            (HEADERS | CONTINUATION, Some(block)) => Remaining {
                before,
                block,
                after,
            },
            // Any other frame is skipped, and so is a malformed one, which h2 will refuse.
            _ => Remaining::opaque(length),
        };
    }
}

/// Takes up to `left` bytes from the front of `bytes`, and subtracts them from `left`.
fn split<'b>(bytes: &mut &'b mut [u8], left: &mut usize) -> &'b mut [u8] {
    let count = bytes.len().min(*left);
    let (front, rest) = std::mem::take(bytes).split_at_mut(count);
    *bytes = rest;
    *left -= count;
    front
}

/// The part of an HPACK field that is being read.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Part {
    /// The first byte of a field, or the rest of an indexed field or a table size update.
    #[default]
    Start,
    /// The table index of a literal field's name; 0 means that the name follows as a string.
    NameIndex,
    Name,
    Value,
}

/// Follows HPACK fields without decoding them.
#[derive(Debug, Default)]
struct Fields {
    part: Part,
    /// The latest index or string length, and the shift of its next byte while it is incomplete.
    integer: usize,
    shift: Option<u32>,
    /// The bytes of the current name or value that have not arrived yet.
    string_left: usize,
    /// Whether the current string is Huffman-coded.
    huffman: bool,
    /// Whether the current field's name is `:authority`, as far as it has been read.
    is_authority: bool,
    /// Whether the current field is added to the dynamic table.
    is_inserted: bool,
    /// Which entries of HPACK's dynamic table are authorities, with the newest in bit 0. An entry
    /// takes at least 32 bytes of the table's 4,096, so there are at most 128.
    dynamic: u128,
}

impl Fields {
    fn apply(&mut self, mut bytes: &mut [u8]) {
        while !bytes.is_empty() {
            if self.string_left > 0 {
                let offset = self.integer - self.string_left;
                let chunk = split(&mut bytes, &mut self.string_left);
                self.string(chunk, offset);
            } else {
                self.integer_byte(bytes[0]);
                bytes = &mut bytes[1..];
                if self.shift.is_none() {
                    self.end_integer();
                }
            }
        }
    }

    /// Reads one byte of an integer. Its first byte also says what kind of field starts, and how
    /// many of its bits belong to the integer. If those are all ones, more bytes follow with seven
    /// bits each.
    fn integer_byte(&mut self, byte: u8) {
        if let Some(shift) = self.shift {
            // h2 closes the connection on an integer that is long enough to wrap.
            let bits = usize::from(byte & 0x7f).wrapping_shl(shift);
            self.integer = self.integer.wrapping_add(bits);
            self.shift = (byte >= 0x80).then_some(shift.wrapping_add(7));
            return;
        }
        // The high bits of a field's first byte give its kind: `1` is indexed, `01` a literal that
        // is inserted into the table, `001` a size update, and `000` another literal.
        let mask = match (self.part, byte) {
            (Part::Name | Part::Value, _) | (_, 0x80..) => 0x7f, // a length or an indexed field
            (_, 0x20..=0x3f) => 0x1f,                            // a table size update
            _ => {
                self.part = Part::NameIndex;
                self.is_inserted = byte >= 0x40;
                if self.is_inserted { 0x3f } else { 0x0f }
            }
        };
        self.huffman = byte >= 0x80;
        self.integer = usize::from(byte & mask);
        self.shift = (byte & mask == mask).then_some(0);
    }

    /// Acts on a complete integer: the index of a name, or the length of a string.
    fn end_integer(&mut self) {
        match (self.part, self.integer) {
            // An indexed field or a size update has no strings, and is complete.
            (Part::Start, _) => {}
            // A literal name follows. It counts as `:authority` until a byte differs.
            (Part::NameIndex, 0) => {
                self.part = Part::Name;
                self.is_authority = true;
            }
            (Part::NameIndex, index) => {
                let age = index.wrapping_sub(FIRST_DYNAMIC_INDEX);
                let is_dynamic_authority = age < 128 && (self.dynamic >> age) & 1 != 0;
                self.is_authority = index == STATIC_INDEX || is_dynamic_authority;
                self.part = Part::Value;
            }
            // An empty string ends at once.
            (_, 0) => self.string(&mut [], 0),
            (_, length) => self.string_left = length,
        }
    }

    /// Compares a piece of a name, or overwrites a piece of an authority. `offset` is the piece's
    /// position in its string.
    fn string(&mut self, chunk: &mut [u8], offset: usize) {
        let length = self.integer;
        if self.part == Part::Name {
            let name = if self.huffman { NAME_HUFFMAN } else { NAME };
            self.is_authority &= length == name.len() && name[offset..].starts_with(chunk);
        } else if self.is_authority {
            for (byte, at) in chunk.iter_mut().zip(offset..) {
                *byte = if self.huffman {
                    huffman_filler(at, length)
                } else {
                    b'~'
                };
            }
        }
        // A complete name is followed by its value, and a complete value ends the field.
        match (self.string_left, self.part) {
            (0, Part::Name) => self.part = Part::Value,
            (0, _) => {
                if self.is_inserted {
                    self.dynamic = self.dynamic << 1 | u128::from(self.is_authority);
                }
                self.part = Part::Start;
            }
            _ => {}
        }
    }
}

/// Byte `at` of a Huffman-coded host name that fills `length` bytes.
///
/// The name must not decode to more bytes than the original, or h2 would evict table entries that
/// the client still uses. No character of a host name has a longer code than `~`, 1111111111101.
/// An `a`, 00011, follows where the padding would exceed seven bits.
///
/// For example, 2 bytes hold one `~` and 3 bits of padding. 3 bytes hold one `~` and 11 spare bits,
/// which become an `a` and 6 bits of padding.
fn huffman_filler(at: usize, length: usize) -> u8 {
    let bits = length.saturating_mul(8);
    let spare = bits % 13;
    let mut byte = 0;
    for position in (0..8).map(|bit| at * 8 + bit) {
        let is_set = match position.checked_sub(bits - spare) {
            // Within a `~`, whose only zero is bit 11.
            None => position % 13 != 11,
            // After the last one: padding of ones, or the three zeros of an `a` and then ones.
            Some(offset) => spare <= 7 || offset >= 3,
        };
        byte = byte << 1 | u8::from(is_set);
    }
    byte
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let [high, low] = u16::try_from(payload.len()).unwrap().to_be_bytes();
        [&[0, high, low, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    #[tokio::test]
    async fn h2_accepts_every_encoding_of_an_authority_and_sees_the_rest_unchanged() {
        let mut fields = vec![
            b"\x41\x03a|b".to_vec(),     // inserted, with the static name
            b"\xbf".to_vec(),            // indexed
            b"\x0f\x31\x03a/b".to_vec(), // with a dynamic name
            b"\x10\x0a:authority\x03a b".to_vec(),
            [b"\x40\x88", NAME_HUFFMAN, b"\x01%"].concat(),
            [&b"\x01\x7f\x80\x01"[..], &[b'|'; 255]].concat(),
        ];
        // Runs of `/`, 011000, leave every remainder that the filler can meet.
        let slashes = |n: u8| [vec![1, 0x80 + 3 * n], b"\x61\x86\x18".repeat(n.into())].concat();
        fields.extend((1..=13).map(slashes));
        let mut input = [
            &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
            &frame(4, 0, 0, &[]),
        ]
        .concat();
        for (field, stream) in fields.iter().zip((1..).step_by(2)) {
            let block = [
                b"\x3f\xe1\x1f\x83\x86\x84",
                &field[..],
                b"\x40\x0axauthority\x01|",
            ];
            let block = block.concat();
            let (first, second) = block.split_at(9);
            let first = [&[2, 0, 0, 0, 0, 1], first, &[0, 0]].concat();
            input.extend(frame(HEADERS, PADDED | PRIORITY, stream, &first));
            input.extend(frame(CONTINUATION, 4, stream, second));
            input.extend(frame(0, 1, stream, field));
        }
        for size in (1..20).chain([input.len()]) {
            let mut mask = AuthorityMask::default();
            let mut input = input.clone();
            input.chunks_mut(size).for_each(|chunk| mask.apply(chunk));
            let (mut client, server) = tokio::io::duplex(1 << 16);
            client.write_all(&input).await.unwrap();
            let mut server = h2::server::handshake(server).await.unwrap();
            for field in &fields {
                let next =
                    tokio::time::timeout(std::time::Duration::from_secs(60), server.accept());
                let (mut request, _respond) = next.await.unwrap().unwrap().unwrap();
                assert_eq!(request.body_mut().data().await.unwrap().unwrap(), field);
                assert_eq!(request.headers()["xauthority"], "|");
                assert!(request.uri().host().unwrap().starts_with('~'));
            }
        }
    }
}
