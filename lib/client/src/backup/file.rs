//! The backup file format (docs/formats/backup.md): a header followed by frames. The first frame holds the backup's
//! metadata, and the last holds record counts and a SHA-256 digest.

use crate::connection::random;
use crate::v1::{self, backup_record::Record};
use bytes::{Buf, Bytes};
use prost::Message;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{digest, pbkdf2};
use std::io::{self, Read, Write};
use std::num::NonZeroU32;

const MAGIC: &[u8; 8] = b"MAREEBAK";
/// The latest format version.
const VERSION: u32 = 3;
/// Size of the header: magic, version, key derivation rounds (0 if unencrypted), salt and CRC-32C.
const HEADER_BYTES: usize = 8 + 4 + 4 + 16 + 4;
/// Number of PBKDF2 rounds. The secret is stretched because it may be a passphrase.
const ROUNDS: u32 = if cfg!(test) { 2 } else { 600_000 };
/// Maximum number of PBKDF2 rounds that a file may specify.
const ROUNDS_MAX: u32 = if cfg!(any(test, fuzzing)) { 16 } else { 10_000_000 };
/// Maximum frame size, which must fit a page or the largest value.
const FRAME_BYTES_MAX: usize = 16 << 20;
const MOMENT: u8 = 1;
const PAGE: u8 = 2;
const END: u8 = 3;

/// An error in reading or writing a backup file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read or written.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The file is not a backup. Contains a hint about its actual type, if recognised.
    #[error("not a Maree-DB backup{0}")]
    Foreign(&'static str),
    /// The file uses the given format version, which is newer than this release supports.
    #[error("the backup uses format {0}, but this version supports formats up to {VERSION}")]
    Newer(u32),
    /// The file is truncated after the given number of bytes.
    #[error("the backup is truncated: it ends after {0} bytes, without its final frame")]
    CutShort(u64),
    /// The file is corrupt or was modified. Contains the byte offset and the reason.
    #[error("the backup is damaged or edited at byte {0}: {1}")]
    Damaged(u64, &'static str),
    /// The backup is encrypted, but no key was provided.
    #[error("the backup is encrypted, but no key was provided")]
    NeedsKey,
    /// The provided key does not decrypt the backup.
    #[error("the backup was encrypted with a different key")]
    WrongKey,
    /// A key was provided, but the backup is not encrypted, so its origin cannot be authenticated.
    #[error("a key was provided, but the backup is not encrypted")]
    NotEncrypted,
}

/// Totals for a backup, or for the part processed so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of records of all kinds.
    pub records: u64,
    /// Number of native keys.
    pub keys: u64,
    /// Number of native leases.
    pub leases: u64,
    /// Total size of the native keys and values.
    pub data_bytes: u64,
    /// Size of the file.
    pub file_bytes: u64,
    /// Number of etcd keys.
    pub etcd_keys: u64,
    /// Number of etcd leases.
    pub etcd_leases: u64,
    /// Total size of the etcd keys and values.
    pub etcd_data_bytes: u64,
}

impl Counts {
    pub(super) fn add(&mut self, records: &[v1::BackupRecord]) {
        let size = |item: &v1::Item| (item.key.len() + item.value.len()) as u64;
        for record in records {
            self.records += 1;
            match &record.record {
                Some(Record::Item(item)) => {
                    self.keys += 1;
                    self.data_bytes += size(item);
                }
                Some(Record::EtcdItem(item)) => {
                    self.etcd_keys += 1;
                    self.etcd_data_bytes += size(item);
                }
                Some(Record::Lease(_)) => self.leases += 1,
                Some(Record::EtcdLease(_)) => self.etcd_leases += 1,
                _ => {}
            }
        }
    }
}

pub(super) fn is_etcd(record: &v1::BackupRecord) -> bool {
    matches!(record.record, Some(Record::EtcdItem(_) | Record::EtcdLease(_)))
}

/// Returns whether a backup leaves out keys that were unavailable.
pub fn is_partial(moment: &v1::BackupMoment) -> bool {
    moment.etcd_missing || moment.partitions.iter().any(|it| it.missing)
}

/// Returns the oldest format version that can hold a backup, so that as many releases as possible can read it.
fn version_for(moment: &v1::BackupMoment) -> u32 {
    // Earlier releases would take a partial backup for a complete one.
    if is_partial(moment) {
        3
    } else if moment.etcd.is_some() {
        2
    } else {
        1
    }
}

/// The encryption state, running hash and totals of the frames processed so far.
#[derive(Clone)]
struct StreamState {
    header: [u8; HEADER_BYTES],
    key: Option<LessSafeKey>,
    frames: u64,
    hash: digest::Context,
    counts: Counts,
}

fn frame_checksum(len: [u8; 4], payload: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(&len), payload).to_le_bytes()
}

impl StreamState {
    fn new(header: [u8; HEADER_BYTES], rounds: u32, secret: Option<&[u8]>) -> Result<StreamState, FileError> {
        let key = match (NonZeroU32::new(rounds), secret) {
            (None, None) => None,
            (None, Some(_)) => return Err(FileError::NotEncrypted),
            (Some(_), None) => return Err(FileError::NeedsKey),
            (Some(rounds), Some(secret)) => {
                let mut key = [0; 32];
                pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, &header[16..32], secret, &mut key);
                Some(LessSafeKey::new(
                    UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the derived key is 32 bytes long"),
                ))
            }
        };
        let mut state = StreamState {
            header,
            key,
            frames: 0,
            hash: digest::Context::new(&digest::SHA256),
            counts: Counts::default(),
        };
        state.add(&header);
        Ok(state)
    }

    fn add(&mut self, bytes: &[u8]) {
        self.hash.update(bytes);
        self.counts.file_bytes += bytes.len() as u64;
    }

    /// Returns the associated data that binds an encrypted frame to its file and position.
    fn aad(&self) -> Aad<Vec<u8>> {
        Aad::from([&self.header[..], &self.frames.to_le_bytes()].concat())
    }

    /// Returns the payload of the final frame.
    fn end(&self) -> Vec<u8> {
        [&self.counts.records.to_le_bytes(), &self.counts.keys.to_le_bytes(), self.hash.clone().finish().as_ref()]
            .concat()
    }
}

/// Writes a backup.
pub struct Writer<W> {
    out: W,
    state: StreamState,
}

impl<W: Write> Writer<W> {
    /// Starts a backup by writing its header and metadata. The backup is encrypted if `secret` is set.
    ///
    /// # Errors
    /// Returns an error if the output cannot be written.
    pub fn new(mut out: W, moment: &v1::BackupMoment, secret: Option<&[u8]>) -> Result<Writer<W>, FileError> {
        let (rounds, salt) = (secret.map_or(0, |_| ROUNDS), random::<16>().map_err(io::Error::other)?);
        let mut header = [&MAGIC[..], &version_for(moment).to_le_bytes(), &rounds.to_le_bytes(), &salt].concat();
        header.extend(crc32c::crc32c(&header).to_le_bytes());
        out.write_all(&header)?;
        let mut writer = Writer {
            out,
            state: StreamState::new(header.try_into().expect("the header has a fixed size"), rounds, secret)?,
        };
        writer.frame(MOMENT, moment.encode_to_vec())?;
        Ok(writer)
    }

    fn frame(&mut self, kind: u8, mut payload: Vec<u8>) -> Result<(), FileError> {
        payload.push(kind);
        if let Some(key) = &self.state.key {
            // The nonce is random, because a resumed backup reuses frame numbers.
            let nonce = random::<NONCE_LEN>().map_err(io::Error::other)?;
            let sealed =
                key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), self.state.aad(), &mut payload);
            sealed.map_err(|_| io::Error::other("cannot encrypt a backup frame"))?;
            payload.extend(nonce);
        }
        let len = u32::try_from(payload.len()).map_err(io::Error::other)?.to_le_bytes();
        for part in [[len, frame_checksum(len, &payload)].as_flattened(), &payload] {
            self.out.write_all(part)?;
            self.state.add(part);
        }
        self.state.frames += 1;
        Ok(())
    }

    /// Appends a page.
    ///
    /// # Errors
    /// Returns an error if the output cannot be written.
    pub fn page(&mut self, page: &v1::BackupPage) -> Result<(), FileError> {
        // Reserve space for the frame kind, tag and nonce.
        let mut payload = Vec::with_capacity(page.encoded_len() + 32);
        page.encode(&mut payload).map_err(io::Error::other)?;
        self.state.counts.add(&page.records);
        self.frame(PAGE, payload)
    }

    /// Returns the totals written so far.
    pub fn counts(&self) -> Counts {
        self.state.counts
    }

    /// Writes the final frame and returns the output and the totals.
    ///
    /// # Errors
    /// Returns an error if the output cannot be written.
    pub fn finish(mut self) -> Result<(W, Counts), FileError> {
        self.frame(END, self.state.end())?;
        Ok((self.out, self.state.counts))
    }
}

/// Reads a backup and verifies it as it goes.
pub struct Reader<R> {
    input: R,
    state: StreamState,
    /// The point in time that the backup captures.
    pub moment: v1::BackupMoment,
}

/// Reads `bytes` bytes, or fewer at the end of the input.
fn read_upto(input: &mut impl Read, bytes: usize) -> io::Result<Vec<u8>> {
    let mut read = Vec::with_capacity(bytes.min(2 << 20));
    input.take(bytes as u64).read_to_end(&mut read)?;
    Ok(read)
}

/// Guesses the type of a file from its first bytes and returns a hint to append to the error message.
fn file_type_hint(header: &[u8]) -> &'static str {
    match header {
        [] => ": the file is empty",
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [b'P', b'K', ..] | [0xfd, b'7', b'z', ..] => {
            ": the file is compressed; decompress it first"
        }
        _ if header.get(16..20) == Some(&[0xed, 0xda, 0x0c, 0xed]) => {
            ": the file is an etcd snapshot; load it with maree-db-cli import FILE --space etcd"
        }
        [b'{' | 0xef, ..] | [b'k', b'e', b'y', ..] => {
            ": the file may be an export; load it with maree-db-cli import, and add --space native --replace if the \
             cluster awaits data or such an import was interrupted"
        }
        _ => "",
    }
}

impl<R: Read> Reader<R> {
    /// Opens a backup by reading its header and metadata.
    ///
    /// # Errors
    /// Returns a [`FileError`] if the backup cannot be read, decrypted or validated.
    pub fn new(mut input: R, secret: Option<&[u8]>) -> Result<Reader<R>, FileError> {
        let header = read_upto(&mut input, HEADER_BYTES)?;
        if header.is_empty() || !header.iter().zip(MAGIC).all(|(found, wanted)| found == wanted) {
            return Err(FileError::Foreign(file_type_hint(&header)));
        }
        let header: [u8; HEADER_BYTES] =
            header.try_into().map_err(|header: Vec<u8>| FileError::CutShort(header.len() as u64))?;
        let number = |at: usize| (&header[at..]).get_u32_le();
        if number(8) > VERSION {
            return Err(FileError::Newer(number(8)));
        }
        if number(32) != crc32c::crc32c(&header[..32]) || number(8) == 0 || number(12) > ROUNDS_MAX {
            return Err(FileError::Damaged(0, "invalid header"));
        }
        let mut reader =
            Reader { input, state: StreamState::new(header, number(12), secret)?, moment: v1::BackupMoment::default() };
        let (frame, state) = reader.frame()?;
        reader.moment = match frame {
            (MOMENT, moment) => {
                v1::BackupMoment::decode(moment).map_err(|_| reader.damaged("cannot decode the metadata frame"))?
            }
            _ => return Err(reader.damaged("the metadata frame is missing")),
        };
        reader.state = state;
        Ok(reader)
    }

    fn damaged(&self, reason: &'static str) -> FileError {
        FileError::Damaged(self.state.counts.file_bytes, reason)
    }

    /// Reads the next frame. Returns its kind and payload, and the state updated to include it.
    fn frame(&mut self) -> Result<((u8, Bytes), StreamState), FileError> {
        let cut_short = |more: usize| FileError::CutShort(self.state.counts.file_bytes + more as u64);
        let header = read_upto(&mut self.input, 8)?;
        let Some((len, checksum)) = header.split_first_chunk::<4>().filter(|_| header.len() == 8) else {
            return Err(cut_short(header.len()));
        };
        let bytes = u32::from_le_bytes(*len) as usize;
        if bytes > FRAME_BYTES_MAX {
            return Err(self.damaged("a frame exceeds the maximum size"));
        }
        let mut payload = read_upto(&mut self.input, bytes)?;
        if payload.len() < bytes {
            return Err(cut_short(header.len() + payload.len()));
        }
        if frame_checksum(*len, &payload) != checksum {
            return Err(self.damaged("frame checksum mismatch"));
        }
        let mut state = self.state.clone();
        state.add(&header);
        state.add(&payload);
        state.frames += 1;
        if let Some(key) = &self.state.key {
            let opened = payload.split_last_chunk_mut().and_then(|(sealed, nonce)| {
                let plain = key.open_in_place(Nonce::assume_unique_for_key(*nonce), self.state.aad(), sealed);
                Some(plain.ok()?.len())
            });
            match opened {
                Some(bytes) => payload.truncate(bytes),
                None if self.state.frames == 0 => return Err(FileError::WrongKey),
                None => return Err(self.damaged("an encrypted frame failed authentication")),
            }
        }
        let kind = payload.pop().ok_or_else(|| self.damaged("a frame is empty"))?;
        Ok(((kind, payload.into()), state))
    }

    /// Returns the next page, or `None` once the whole backup has been read and verified.
    ///
    /// # Errors
    /// Returns a [`FileError`] if the backup cannot be read, decrypted or validated.
    pub fn page(&mut self) -> Result<Option<v1::BackupPage>, FileError> {
        match self.frame()? {
            ((PAGE, page), mut state) => {
                let page = v1::BackupPage::decode(page).map_err(|_| self.damaged("cannot decode a page"))?;
                if self.moment.etcd.is_none() && page.records.iter().any(is_etcd) {
                    return Err(self.damaged("a page has etcd records, but the metadata lists no etcd key space"));
                }
                state.counts.add(&page.records);
                self.state = state;
                Ok(Some(page))
            }
            ((END, end), state) if end == self.state.end() => {
                self.state = state;
                match read_upto(&mut self.input, 1)?[..] {
                    [] => Ok(None),
                    _ => Err(self.damaged("unexpected data after the final frame")),
                }
            }
            ((END, _), _) => Err(self.damaged("the counts or SHA-256 in the final frame do not match the contents")),
            _ => Err(self.damaged("unknown frame type")),
        }
    }

    /// Returns the totals read so far.
    pub fn counts(&self) -> Counts {
        self.state.counts
    }

    /// Converts the reader into a writer that appends after the last page read. `out` must end at that position.
    pub fn into_writer<W>(self, out: W) -> Writer<W> {
        Writer { out, state: self.state }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(number: u8) -> v1::BackupPage {
        let item = v1::Item { key: vec![b'k', number].into(), value: "a secret".into(), ..v1::Item::default() };
        let record = v1::BackupRecord { record: Some(v1::backup_record::Record::Item(item)), left_ms: 0 };
        v1::BackupPage { records: vec![record], next: Some(vec![number].into()), ..Default::default() }
    }

    /// Returns a backup of two pages and the end offset of each frame except the last.
    fn backup(secret: Option<&[u8]>) -> (Vec<u8>, Vec<usize>) {
        let mut writer = Writer::new(Vec::new(), &v1::BackupMoment::default(), secret).unwrap();
        let mut ends = vec![writer.out.len()];
        for number in 0..2 {
            writer.page(&page(number)).unwrap();
            ends.push(writer.out.len());
        }
        (writer.finish().unwrap().0, ends)
    }

    fn read(file: &[u8], secret: Option<&[u8]>) -> Result<Vec<v1::BackupPage>, FileError> {
        let mut reader = Reader::new(file, secret)?;
        std::iter::from_fn(|| reader.page().transpose()).collect()
    }

    #[test]
    fn truncated_edited_or_reordered_files_are_rejected() {
        for secret in [None, Some(&b"key"[..])] {
            let (file, ends) = backup(secret);
            assert_eq!(read(&file, secret).unwrap(), [page(0), page(1)]);
            assert_eq!(file.windows(8).any(|it| it == b"a secret"), secret.is_none());
            for at in 1..file.len() {
                assert!(matches!(read(&file[..at], secret), Err(FileError::CutShort(end)) if end == at as u64), "{at}");
                let mut edited = file.clone();
                edited[at] ^= 1;
                assert!(read(&edited, secret).is_err(), "{at}");
            }
            let [header, first, second, end] =
                [&file[..ends[0]], &file[ends[0]..ends[1]], &file[ends[1]..ends[2]], &file[ends[2]..]];
            for frames in [&[header, second, first, end][..], &[header, first, end], &[&file, b"\n"]] {
                assert!(matches!(read(&frames.concat(), secret), Err(FileError::Damaged(..))));
            }
        }
    }

    #[test]
    fn missing_wrong_or_unneeded_key_is_reported() {
        let (file, _) = backup(Some(b"key"));
        assert!(matches!(read(&file, None), Err(FileError::NeedsKey)));
        assert!(matches!(read(&file, Some(b"other")), Err(FileError::WrongKey)));
        assert!(matches!(read(&backup(None).0, Some(b"key")), Err(FileError::NotEncrypted)));
    }

    #[test]
    fn backup_resumes_after_its_last_complete_page() {
        let secret = Some(&b"key"[..]);
        let (file, ends) = backup(secret);
        let mut reader = Reader::new(&file[..ends[1] + 5], secret).unwrap();
        while reader.page().is_ok() {}
        assert_eq!(reader.counts().file_bytes, ends[1] as u64);
        let mut writer = reader.into_writer(file[..ends[1]].to_vec());
        writer.page(&page(7)).unwrap();
        assert_eq!(read(&writer.finish().unwrap().0, secret).unwrap(), [page(0), page(7)]);
    }

    #[test]
    fn only_a_backup_with_the_etcd_key_space_uses_format_2() {
        let record = v1::BackupRecord { record: Some(Record::EtcdItem(v1::Item::default())), left_ms: 0 };
        let page = v1::BackupPage { records: vec![record], ..Default::default() };
        let [without, with] = [None, Some(v1::EtcdMoment::default())].map(|etcd| {
            let mut writer = Writer::new(Vec::new(), &v1::BackupMoment { etcd, ..Default::default() }, None).unwrap();
            writer.page(&page).unwrap();
            writer.finish().unwrap().0
        });
        assert_eq!((without[8], with[8]), (1, 2));
        assert!(matches!(read(&without, None), Err(FileError::Damaged(..))));
        assert_eq!(read(&with, None).unwrap(), [page]);
    }

    /// Every later version must be able to read this file.
    #[test]
    fn format_1_remains_readable() {
        let hex = "4d4152454542414b010000000000000000000000000000000000000000000000f7b0daf8010000009a9a088f01160000009887abcb0a100a0e0a026b00120861207365637265741201000216000000eee287bf0a100a0e0a026b01120861207365637265741201010231000000aa21a44002000000000000000200000000000000977742274f2c2509e2531b1629a7ec535258fc6e0a4cad0b8cb713a8128966a103";
        let file: Vec<u8> =
            (0..hex.len() / 2).map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).unwrap()).collect();
        assert_eq!(read(&file, None).unwrap(), [page(0), page(1)]);
    }
}
