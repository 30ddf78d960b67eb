//! Reads the buckets of a bbolt database, and trusts none of its sizes, offsets or links.
//!
//! A database is two meta pages followed by the nodes of B+trees. The root tree lists the buckets, each of which is
//! another tree, or a single leaf within its entry. All integers are little-endian.

use super::{Error, ReadAt};
use bytes::{Buf, Bytes};

/// The size of a page's header, of each entry in the table that follows it, and of a bucket's header.
const HEADER_BYTES: usize = 16;
/// The size of a meta page's header and contents.
const META_BYTES: usize = 80;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
/// The flag of a record whose value describes a bucket.
const BUCKET: u32 = 1;
/// Each branch has at least two children, so no real tree is this deep.
const DEPTH_MAX: usize = 64;
/// A branch holds a few keys of up to 32 KiB.
const BRANCH_BYTES_MAX: u64 = 256 << 10;
/// A leaf may hold several of etcd's largest values.
const LEAF_BYTES_MAX: u64 = 256 << 20;

fn damaged<T>(page: u64, problem: &str) -> Result<T, Error> {
    Err(Error::Damaged(format!("page {page} {problem}")))
}

/// Returns whether a file starts like a database.
pub fn has_magic(file: &(impl ReadAt + ?Sized)) -> bool {
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, HEADER_BYTES as u64).is_ok() && magic == MAGIC.to_le_bytes()
}

/// Returns the checksum of a meta page's contents.
pub fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3))
}

struct Meta {
    is_valid: bool,
    page_bytes: u64,
    root: u64,
    /// The number of pages that are or have been in use.
    pages: u64,
    transaction: u64,
}

impl Meta {
    fn read(file: &(impl ReadAt + ?Sized), offset: u64) -> Result<Meta, Error> {
        let mut page = [0; META_BYTES];
        file.read_exact_at(&mut page, offset)?;
        let mut fields = &page[HEADER_BYTES..];
        let [magic, version, page_bytes, _flags] = std::array::from_fn(|_| fields.get_u32_le());
        let [root, _sequence, _free_list, pages, transaction, checksum] = std::array::from_fn(|_| fields.get_u64_le());
        let is_valid = (magic, version) == (MAGIC, VERSION) && checksum == fnv1a(&page[HEADER_BYTES..META_BYTES - 8]);
        Ok(Meta { is_valid, page_bytes: page_bytes.into(), root, pages, transaction })
    }
}

/// The location of a bucket's records.
#[derive(Clone)]
pub enum Bucket {
    Tree {
        root: u64,
    },
    /// A leaf that is stored within the page `parent`.
    Inline {
        leaf: Bytes,
        parent: u64,
    },
}

/// The last committed state of a database.
pub struct Database<'a, R: ?Sized> {
    file: &'a R,
    meta: Meta,
}

impl<'a, R: ReadAt + ?Sized> Database<'a, R> {
    /// Opens the database in the first `bytes` of a file.
    pub fn open(file: &'a R, bytes: u64) -> Result<Self, Error> {
        let first = Meta::read(file, 0)?;
        let page_bytes = first.page_bytes;
        if !page_bytes.is_power_of_two() || !(512..=65_536).contains(&page_bytes) {
            return damaged(0, "has an invalid page size");
        }
        // Commits alternate between the two meta pages, and a crash may have torn the newer one.
        let valid = [first, Meta::read(file, page_bytes)?].into_iter();
        let valid = valid.filter(|meta| meta.is_valid && meta.page_bytes == page_bytes);
        match valid.max_by_key(|meta| meta.transaction) {
            None => Err(Error::Damaged("both meta pages are invalid".into())),
            Some(meta) if meta.pages > bytes / page_bytes => Err(Error::Truncated),
            Some(meta) => Ok(Database { file, meta }),
        }
    }

    /// Finds a top-level bucket.
    pub fn bucket(&self, name: &str) -> Result<Option<Bucket>, Error> {
        let mut entries = self.records(Some(Bucket::Tree { root: self.meta.root }));
        while let Some(Entry { page, flags, key, mut value }) = entries.next_entry()? {
            if flags != BUCKET || value.len() < HEADER_BYTES {
                return damaged(page, "lists an invalid bucket");
            }
            if key == name {
                let (root, _sequence) = (value.get_u64_le(), value.get_u64_le());
                return Ok(Some(if root == 0 {
                    Bucket::Inline { leaf: value, parent: page }
                } else {
                    Bucket::Tree { root }
                }));
            }
        }
        Ok(None)
    }

    /// Returns the records of a bucket in descending order. A missing bucket has none.
    pub fn records(&self, bucket: Option<Bucket>) -> Records<'_, R> {
        let (file, meta) = (self.file, &self.meta);
        Records { file, meta, unopened: bucket, path: Vec::new(), pages_left: meta.pages, previous: None }
    }
}

/// A branch or a leaf, whose entries are taken from the last to the first.
struct Node {
    page: u64,
    is_leaf: bool,
    entries_left: usize,
    table: Bytes,
    /// The keys and values of the entries that are left.
    data: Bytes,
}

/// A record of a leaf.
struct Entry {
    page: u64,
    flags: u32,
    key: Bytes,
    value: Bytes,
}

enum Next {
    Child(u64),
    Record(Entry),
}

impl Node {
    fn parse(page: u64, mut bytes: Bytes) -> Result<Node, Error> {
        if bytes.len() < HEADER_BYTES {
            return damaged(page, "has a truncated node");
        }
        let mut header = bytes.split_to(HEADER_BYTES).split_off(size_of::<u64>());
        let (kind, entries) = (header.get_u16_le(), usize::from(header.get_u16_le()));
        if !(kind == LEAF || (kind == BRANCH && entries > 0)) || entries * HEADER_BYTES > bytes.len() {
            return damaged(page, "has an invalid header");
        }
        let table = bytes.split_to(entries * HEADER_BYTES);
        Ok(Node { page, is_leaf: kind == LEAF, entries_left: entries, table, data: bytes })
    }

    fn pop(&mut self) -> Result<Option<Next>, Error> {
        let Some(index) = self.entries_left.checked_sub(1) else { return Ok(None) };
        self.entries_left = index;
        let mut fields = &self.table[index * HEADER_BYTES..];
        let distance_to_data = fields.len();
        if !self.is_leaf {
            let (_key_location, child) = (fields.get_u64_le(), fields.get_u64_le());
            return Ok(Some(Next::Child(child)));
        }
        let flags = fields.get_u32_le();
        let [offset, key_bytes, value_bytes] = std::array::from_fn(|_| fields.get_u32_le() as usize);
        // Records must not overlap, or a small file could stand for any amount of data.
        let start = offset.checked_sub(distance_to_data);
        let Some(start) = start.filter(|start| start + key_bytes + value_bytes <= self.data.len()) else {
            return damaged(self.page, "has a record outside its space");
        };
        let mut record = self.data.split_off(start);
        let (key, value) = (record.split_to(key_bytes), record.split_to(value_bytes));
        Ok(Some(Next::Record(Entry { page: self.page, flags, key, value })))
    }
}

/// A walk through a bucket, which holds one node for each level of the tree.
pub struct Records<'a, R: ?Sized> {
    file: &'a R,
    meta: &'a Meta,
    unopened: Option<Bucket>,
    path: Vec<Node>,
    /// No page belongs to a tree twice, so this ends a walk through a cycle or through shared nodes.
    pages_left: u64,
    previous: Option<Bytes>,
}

impl<R: ReadAt + ?Sized> Records<'_, R> {
    fn descend(&mut self, page: u64) -> Result<(), Error> {
        let Meta { page_bytes, pages, .. } = *self.meta;
        if !(2..pages).contains(&page) {
            return damaged(page, "is outside the database");
        }
        let mut node = vec![0; usize::try_from(page_bytes).expect("the page size was checked")];
        self.file.read_exact_at(&mut node, page * page_bytes)?;
        let mut header = &node[..];
        let (id, kind, _entries) = (header.get_u64_le(), header.get_u16_le(), header.get_u16_le());
        let node_pages = 1 + u64::from(header.get_u32_le());
        let bytes_max = if kind == LEAF { LEAF_BYTES_MAX } else { BRANCH_BYTES_MAX };
        if id != page || node_pages > (pages - page).min(bytes_max / page_bytes) {
            return damaged(page, "has an invalid header");
        }
        if node_pages > self.pages_left || self.path.len() == DEPTH_MAX {
            return damaged(page, "is in a tree that links to a page twice");
        }
        self.pages_left -= node_pages;
        let first_bytes = node.len();
        node.resize(usize::try_from(node_pages * page_bytes).expect("the node's size was checked"), 0);
        self.file.read_exact_at(&mut node[first_bytes..], (page + 1) * page_bytes)?;
        self.path.push(Node::parse(page, node.into())?);
        Ok(())
    }

    fn next_entry(&mut self) -> Result<Option<Entry>, Error> {
        match self.unopened.take() {
            Some(Bucket::Tree { root }) => self.descend(root)?,
            Some(Bucket::Inline { leaf, parent }) => self.path.push(Node::parse(parent, leaf)?),
            None => {}
        }
        while let Some(node) = self.path.last_mut() {
            match node.pop()? {
                None => drop(self.path.pop()),
                Some(Next::Child(page)) => self.descend(page)?,
                Some(Next::Record(entry)) => {
                    if self.previous.replace(entry.key.clone()).is_some_and(|previous| previous <= entry.key) {
                        return damaged(entry.page, "has a key that is out of order");
                    }
                    return Ok(Some(entry));
                }
            }
        }
        Ok(None)
    }

    /// Returns the next key and its value. They keep their whole leaf in memory.
    pub fn next_record(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        match self.next_entry()? {
            Some(entry) if entry.flags != 0 => damaged(entry.page, "has a nested bucket"),
            entry => Ok(entry.map(|entry| (entry.key, entry.value))),
        }
    }
}
