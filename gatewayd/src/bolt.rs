//! Writes a bbolt database, which is etcd's storage format, from start to end without seeking (ADR 66).
//!
//! A database is two meta pages followed by the nodes of B+trees, one tree for each bucket and one that lists the
//! buckets. The meta pages contain the size and the root, so the caller counts the pages in advance. There is no list
//! of free pages, as in etcd's own files. All integers are little-endian.

/// The smallest page size with which a file is a multiple of 512 bytes, by which etcd recognizes a trailing checksum.
pub const PAGE_BYTES: usize = 512;
/// The first page after the meta pages.
const FIRST_PAGE: u64 = 2;
/// The size of a page's header, and that of each entry in the table that follows it.
const HEADER_BYTES: usize = 16;
/// The longest key in a [`Tree`], which is that of a tombstone in etcd.
const KEY_BYTES_MAX: usize = 18;
/// The number of children that always fit in a branch of one page.
const FANOUT: u64 = ((PAGE_BYTES - HEADER_BYTES) / (HEADER_BYTES + KEY_BYTES_MAX)) as u64;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
/// The flag of a record whose value describes a bucket.
const BUCKET: u32 = 1;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const NO_FREE_LIST: u64 = u64::MAX;

/// Returns the number of pages of a node whose `entries` have `data_bytes` of keys and values in total.
pub fn node_pages(entries: usize, data_bytes: usize) -> u64 {
    (HEADER_BYTES * (1 + entries) + data_bytes).div_ceil(PAGE_BYTES) as u64
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3))
}

fn to_u32(number: impl TryInto<u32>) -> [u8; 4] {
    number.try_into().ok().expect("a node is smaller than 4 GiB").to_le_bytes()
}

/// Appends the pages of one database to a buffer, which the caller empties as it goes.
pub struct Writer {
    out: Vec<u8>,
    next_page: u64,
    total_pages: u64,
}

impl Writer {
    /// Starts a database whose buckets have `bucket_pages` in total.
    pub fn new(bucket_pages: u64) -> Writer {
        let root = FIRST_PAGE + bucket_pages;
        let mut writer = Writer { out: Vec::new(), next_page: 0, total_pages: root + 1 };
        for transaction in 0..FIRST_PAGE {
            let (flags, bucket_sequence) = (0_u32, 0);
            let mut meta = [to_u32(MAGIC), to_u32(VERSION), to_u32(PAGE_BYTES), to_u32(flags)].concat();
            meta.extend([root, bucket_sequence, NO_FREE_LIST, root + 1, transaction].map(u64::to_le_bytes).concat());
            meta.extend(fnv1a(&meta).to_le_bytes());
            writer.node(META, 0, meta.len(), |out| out.extend(meta));
        }
        writer
    }

    /// Returns the size of the complete database.
    pub fn total_bytes(&self) -> u64 {
        self.total_pages * PAGE_BYTES as u64
    }

    /// Returns the page at which the next node starts.
    pub fn next_page(&self) -> u64 {
        self.next_page
    }

    /// Removes and returns what has been written so far.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.out)
    }

    /// Writes a header, the contents and the padding. Returns the node's first page.
    fn node(&mut self, kind: u16, entries: usize, data_bytes: usize, contents: impl FnOnce(&mut Vec<u8>)) -> u64 {
        let (page, pages) = (self.next_page, node_pages(entries, data_bytes));
        self.out.extend(page.to_le_bytes());
        self.out.extend(kind.to_le_bytes());
        self.out.extend(u16::try_from(entries).expect("a node has few entries").to_le_bytes());
        self.out.extend(to_u32(pages - 1));
        contents(&mut self.out);
        self.out.resize(self.out.len().next_multiple_of(PAGE_BYTES), 0);
        self.next_page += pages;
        page
    }

    /// Writes a leaf with keys and values in key order, and returns its first page.
    pub fn leaf<K: AsRef<[u8]>, V: AsRef<[u8]>>(&mut self, records: &[(K, V)]) -> u64 {
        self.flagged_leaf(0, records)
    }

    fn flagged_leaf<K: AsRef<[u8]>, V: AsRef<[u8]>>(&mut self, flags: u32, records: &[(K, V)]) -> u64 {
        let pairs = || records.iter().map(|(key, value)| (key.as_ref(), value.as_ref()));
        self.node(LEAF, records.len(), pairs().map(|(key, value)| key.len() + value.len()).sum(), |out| {
            // An offset counts from its own entry.
            let mut offset = HEADER_BYTES * records.len();
            for (key, value) in pairs() {
                out.extend([to_u32(flags), to_u32(offset), to_u32(key.len()), to_u32(value.len())].as_flattened());
                offset = offset - HEADER_BYTES + key.len() + value.len();
            }
            for (key, value) in pairs() {
                out.extend_from_slice(key);
                out.extend_from_slice(value);
            }
        })
    }

    fn branch(&mut self, children: &[Child]) -> u64 {
        self.node(BRANCH, children.len(), children.iter().map(|child| child.first_key.len()).sum(), |out| {
            let mut offset = HEADER_BYTES * children.len();
            for Child { first_key, page } in children {
                out.extend([to_u32(offset), to_u32(first_key.len())].as_flattened());
                out.extend(page.to_le_bytes());
                offset = offset - HEADER_BYTES + first_key.len();
            }
            children.iter().for_each(|child| out.extend_from_slice(&child.first_key));
        })
    }

    /// Completes the database with the names and root pages of its buckets, which must fit in one page.
    pub fn finish(&mut self, mut buckets: Vec<(&str, u64)>) {
        buckets.sort_unstable();
        let sequence = 0;
        let header = |root: u64| [root, sequence].map(u64::to_le_bytes).concat();
        self.flagged_leaf(BUCKET, &Vec::from_iter(buckets.into_iter().map(|(name, root)| (name, header(root)))));
        assert_eq!(self.next_page, self.total_pages, "the pages were counted wrongly");
    }
}

struct Child {
    first_key: Vec<u8>,
    page: u64,
}

/// The branches at one height of a tree.
struct Level {
    /// The number of children that are not in a written branch yet, including `pending`.
    children_left: u64,
    branches_left: u64,
    pending: Vec<Child>,
}

/// Writes the branches above a known number of leaves, while holding only one unfinished branch for each level.
pub struct Tree {
    levels: Vec<Level>,
    root: Option<u64>,
}

impl Tree {
    /// Starts a tree that will have `leaves`.
    pub fn new(leaves: u64) -> Tree {
        let (mut levels, mut children) = (Vec::new(), leaves);
        while children > 1 {
            let branches = children.div_ceil(FANOUT);
            levels.push(Level { children_left: children, branches_left: branches, pending: Vec::new() });
            children = branches;
        }
        Tree { levels, root: None }
    }

    /// Returns the number of pages that a tree adds to its `leaves`.
    pub fn pages(leaves: u64) -> u64 {
        if leaves == 0 { 1 } else { Tree::new(leaves).levels.iter().map(|level| level.branches_left).sum() }
    }

    /// Adds the next leaf in key order, and writes the branches that it completes.
    pub fn add(&mut self, writer: &mut Writer, first_key: Vec<u8>, page: u64) {
        assert!(self.root.is_none() && first_key.len() <= KEY_BYTES_MAX);
        let mut child = Child { first_key, page };
        for level in &mut self.levels {
            level.pending.push(child);
            // The children are divided evenly, because bbolt panics when it rebalances a branch that has only one.
            let share = level.children_left / level.branches_left;
            if (level.pending.len() as u64) < share {
                return;
            }
            (level.children_left, level.branches_left) = (level.children_left - share, level.branches_left - 1);
            let page = writer.branch(&level.pending);
            child = Child { first_key: level.pending.swap_remove(0).first_key, page };
            level.pending.clear();
        }
        self.root = Some(child.page);
    }

    /// Returns the root page, after all leaves have been added.
    pub fn finish(self, writer: &mut Writer) -> u64 {
        assert!(self.levels.iter().all(|level| level.children_left == 0), "a leaf is missing");
        self.root.unwrap_or_else(|| writer.leaf::<&[u8], &[u8]>(&[]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_has_the_announced_pages_and_no_branch_with_one_child() {
        for leaves in (0..220).chain([FANOUT.pow(3), FANOUT.pow(3) + 1]) {
            let (mut writer, mut tree) = (Writer::new(leaves + Tree::pages(leaves)), Tree::new(leaves));
            for number in 0..leaves {
                let key = format!("{number:018}");
                let page = writer.leaf(&[(&key, "")]);
                tree.add(&mut writer, key.into_bytes(), page);
            }
            let root = tree.finish(&mut writer);
            writer.finish(vec![("key", root)]);
            let file = writer.take();
            assert_eq!(file.len() as u64, writer.total_bytes());
            let mut branches = file.chunks(PAGE_BYTES).filter(|page| page[8..10] == BRANCH.to_le_bytes());
            assert!(branches.all(|page| (2..=FANOUT).contains(&u64::from(page[10]))), "{leaves} leaves");
        }
    }
}
