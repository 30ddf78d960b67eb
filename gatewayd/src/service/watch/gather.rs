//! Collects a page of changes from each of many partitions, in memory that does not follow their number.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::stable::local_query::{Change, ChangesPage, Position};
use mareedb_ipc::wire::{decode, encode};

/// The collected changes are trimmed whenever they have grown by this many merged pages.
const TRIM_PAGES: usize = 4;

/// Returns the results of all reads in their order. A merged page ends at the revision with which it reaches
/// `page_bytes`, so a result may be ended there too, as if its replica had returned less.
pub(super) async fn gather<E>(
    reads: Vec<impl Future<Output = Result<ChangesPage, E>>>,
    page_bytes: usize,
) -> Result<Vec<ChangesPage>, E> {
    let mut running = FuturesUnordered::new();
    for (at, read) in reads.into_iter().enumerate() {
        running.push(async move { (at, read.await) });
    }
    let (mut pages, mut added_bytes) = (Vec::new(), 0);
    while let Some((at, page)) = running.next().await {
        let page = page?;
        added_bytes += page.changes.iter().map(Change::bytes).sum::<usize>();
        pages.push((at, page));
        if added_bytes > TRIM_PAGES * page_bytes {
            trim(&mut pages, page_bytes);
            added_bytes = 0;
        }
    }
    pages.sort_unstable_by_key(|(at, _)| *at);
    Ok(pages.into_iter().map(|(_, page)| page).collect())
}

/// Drops the changes after the revision with which the pages together reach `page_bytes`.
fn trim(pages: &mut [(usize, ChangesPage)], page_bytes: usize) {
    let changes = pages.iter().flat_map(|(_, page)| &page.changes);
    let mut sizes: Vec<_> = changes.map(|change| (change.revision, change.bytes())).collect();
    sizes.sort_unstable();
    let mut total = 0;
    let last = sizes.into_iter().find_map(|(revision, bytes)| {
        total += bytes;
        (total >= page_bytes).then_some(revision)
    });
    let Some(last) = last else { return };
    for (_, page) in pages {
        let kept = page.changes.partition_point(|change| change.revision <= last);
        if kept < page.changes.len() {
            page.changes.truncate(kept);
            // The changes are copied, because they share the buffer of the whole page.
            page.changes = decode(&encode(&page.changes)).expect("encoded changes can be decoded");
            // WATCH-3: the page must not report progress beyond its changes.
            page.upto = Position::after(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::stable::local_query::ChangeKind;

    const PARTITIONS: u64 = 100;
    const NEWEST: u64 = 100 * PARTITIONS;

    /// Returns the page of a partition that has every hundredth revision.
    fn page(partition: u64) -> ChangesPage {
        let change = |number: u64| Change {
            revision: Revision(1 + partition + number * PARTITIONS),
            key: vec![b'k'; 100].into(),
            kind: ChangeKind { is_deletion: true, is_expiry: false },
            by: String::new(),
            item: None,
            previous: None,
        };
        ChangesPage {
            changes: (0..100).map(change).collect(),
            upto: Position::after(Revision(NEWEST)),
            previous_omitted: false,
            applied_index: partition,
            newest: Revision(NEWEST),
            rebuild: None,
        }
    }

    #[tokio::test]
    async fn the_pages_of_many_partitions_are_cut_to_a_few_and_lose_no_change_before_their_ends() {
        let page_bytes = 100 * page(0).changes[0].bytes();
        let reads = (0..PARTITIONS).map(|partition| std::future::ready(Ok::<_, ()>(page(partition))));
        let pages = gather(reads.collect(), page_bytes).await.unwrap();
        assert!(pages.iter().map(|page| page.changes.len()).sum::<usize>() <= (TRIM_PAGES + 1) * 100);
        for (partition, found) in (0..).zip(&pages) {
            let mut expected = page(partition).changes;
            expected.retain(|change| change.revision <= found.upto.revision);
            assert!(found.applied_index == partition && found.changes == expected, "partition {partition}");
            assert!(found.upto.revision >= Revision(100), "the merged page should be full");
        }
    }
}
