//! Fuzzes the backup reader. Arbitrary frames must yield pages that round-trip, or an error with a message.

use super::{next, stream};
use bytes::Bytes;
use mareedb_api::v1::{self, backup_record::Record};
use mareedb_client::backup::{FileError, Reader, Writer};
use prost::Message;

/// Size of the file header, including its trailing four-byte checksum.
const HEADER_BYTES: usize = 36;

fn write(moment: &v1::BackupMoment, pages: &[v1::BackupPage]) -> Vec<u8> {
    let mut writer = Writer::new(Vec::new(), moment, None).expect("writing to memory cannot fail");
    for page in pages {
        writer.page(page).expect("writing to memory cannot fail");
    }
    writer.finish().expect("writing to memory cannot fail").0
}

/// Reads a backup. Returns its metadata, its pages, and the error that stopped the read, if any.
fn read(
    file: &[u8],
    secret: Option<&[u8]>,
) -> Result<(v1::BackupMoment, Vec<v1::BackupPage>, Option<FileError>), FileError> {
    let (mut reader, mut pages) = (Reader::new(file, secret)?, Vec::new());
    loop {
        match reader.page() {
            Ok(Some(page)) => pages.push(page),
            end => return Ok((reader.moment, pages, end.err())),
        }
    }
}

/// Runs the target. The input encodes whether a key is supplied, the header, and the frame contents, to which valid
/// checksums are added. Any remaining bytes are appended unchanged.
pub fn run(mut bytes: &[u8]) {
    let Some((has_key, header, frames)) = next::<(bool, Bytes, Vec<Bytes>)>(&mut bytes) else {
        return;
    };
    let mut file = [&header[..], &crc32c::crc32c(&header).to_le_bytes()].concat();
    for frame in frames {
        let len = u32::try_from(frame.len()).expect("inputs are small").to_le_bytes();
        let sum = crc32c::crc32c_append(crc32c::crc32c(&len), &frame);
        file.extend([&len[..], &sum.to_le_bytes(), &frame].concat());
    }
    file.extend(bytes);
    match read(&file, has_key.then_some(b"key")) {
        Ok((moment, pages, end)) => {
            assert!(end.is_none_or(|error| !error.to_string().is_empty()));
            let again = read(&write(&moment, &pages), None).expect("the rewritten backup should be readable");
            assert!((again.0, again.1) == (moment, pages) && again.2.is_none());
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let item = v1::Item { key: "k".into(), value: "v".into(), lease: 1, ..v1::Item::default() };
    let records =
        [Record::Lease(v1::backup_record::Lease { lease: 1, ttl_ms: 100, by: String::new() }), Record::Item(item)];
    let page = v1::BackupPage {
        partition: Default::default(),
        records: records.map(|record| v1::BackupRecord { record: Some(record), left_ms: 5 }).into(),
        next: None,
    };
    let moment = v1::BackupMoment { revision: 7, ..v1::BackupMoment::default() };
    let file = write(&moment, std::slice::from_ref(&page));
    // The last byte of a frame is its kind.
    let frames = [(moment.encode_to_vec(), 1), (page.encode_to_vec(), 2)]
        .map(|(content, kind)| Bytes::from([content, vec![kind]].concat()));
    let end = HEADER_BYTES + frames.iter().map(|frame| 8 + frame.len()).sum::<usize>();
    let seed = |rounds: u8| {
        let mut header = file[..HEADER_BYTES - 4].to_vec();
        header[12] = rounds;
        [&stream(&[(rounds > 0, Bytes::from(header), frames.to_vec())]), &file[end..]].concat()
    };
    vec![seed(0), seed(1)]
}
