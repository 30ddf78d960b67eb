use super::from_client::{CLOSED_MAX, STREAMS_MAX, UNACKNOWLEDGED_MAX};
use super::responses::TRAILERS;
use super::*;
use crate::server::fast_path::frames::{
    self, HEADER_BYTES, Header, PAYLOAD_BYTES_MAX, code, complete_frame_len, flag, kind, setting,
};
use crate::server::fast_path::headers::{Method, put_field};
use bytes::{Buf, BufMut};
use proptest::prelude::*;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> BytesMut {
    let mut out = BytesMut::new();
    frames::put(&mut out, kind, flags, stream, payload);
    out
}

fn head(path: &str) -> BytesMut {
    let mut block = BytesMut::from(&b"\x83\x86"[..]);
    put_field(&mut block, b":path", path.as_bytes());
    put_field(&mut block, b"content-type", b"application/grpc");
    block
}

/// Returns the HEADERS frame of a put.
fn start_call(stream: u32) -> BytesMut {
    let block = head("/mareedb.v1.Kv/Put");
    frame(kind::HEADERS, flag::END_HEADERS, stream, &block)
}

/// Returns the HEADERS frame of a call that hyper serves.
fn hyper_call(stream: u32) -> BytesMut {
    let block = head("/mareedb.v1.Cluster/Status");
    frame(kind::HEADERS, flag::END_HEADERS, stream, &block)
}

fn number(kind: u8, stream: u32, number: u32) -> BytesMut {
    frame(kind, 0, stream, &number.to_be_bytes())
}

fn update(stream: u32, bytes: u32) -> BytesMut {
    number(kind::WINDOW_UPDATE, stream, bytes)
}

fn events(connection: &mut Connection, bytes: &[u8]) -> Vec<Event> {
    connection.from_client.extend_from_slice(bytes);
    std::iter::from_fn(|| connection.next_event().unwrap()).collect()
}

/// Drains the bytes that were forwarded to hyper.
fn forwarded(connection: &mut Connection) -> BytesMut {
    connection.to_hyper.split()
}

/// Takes the output as a socket would, which refills the buffer whenever it is empty.
fn sent(connection: &mut Connection) -> Vec<(Header, BytesMut)> {
    let mut out = BytesMut::new();
    while !connection.out.is_empty() {
        out.unsplit(connection.out.split());
        connection.send_waiting();
    }
    let mut frames = Vec::new();
    while let Some(header) = Header::parse(&out) {
        let mut frame = out.split_to(HEADER_BYTES + header.len);
        frame.advance(HEADER_BYTES);
        frames.push((header, frame));
    }
    assert!(out.is_empty(), "the output ends with a partial frame");
    frames
}

fn respond(connection: &mut Connection, stream: u32, len: usize) {
    connection.respond(stream, len, |out| out.put_bytes(7, len));
}

fn data_of(frames: &[(Header, BytesMut)], stream: u32) -> usize {
    let data = frames.iter().filter(|(header, _)| (header.kind, header.stream) == (kind::DATA, stream));
    data.map(|(header, _)| header.len).sum()
}

fn has_end(frames: &[(Header, BytesMut)], stream: u32) -> bool {
    frames.iter().any(|(header, _)| header.stream == stream && header.has(flag::END_STREAM))
}

#[test]
fn put_is_intercepted_and_other_frames_are_forwarded() {
    let mut connection = Connection::default();
    let data = frame(kind::DATA, flag::END_STREAM, 1, b"message");
    let all = [&start_call(1)[..], &hyper_call(3), &data, &update(3, 9)].concat();
    let intercepted = events(&mut connection, &all);
    let head = Head::Kv { method: Method::Put, timeout_ms: None, token: None };
    assert_eq!(
        intercepted,
        [Event::Started { stream: 1, head }, Event::Body { stream: 1, bytes: b"message"[..].into(), is_end: true }]
    );
    let rest = [&hyper_call(3)[..], &update(3, 9)].concat();
    assert_eq!(forwarded(&mut connection), rest);
    respond(&mut connection, 1, 10);
    let frames = sent(&mut connection);
    let kinds: Vec<_> = frames.iter().map(|(header, _)| header.kind).collect();
    assert_eq!(kinds, [kind::HEADERS, kind::DATA, kind::HEADERS]);
    assert_eq!(frames[1].1[..5], [0, 0, 0, 0, 10]);
    assert!(has_end(&frames, 1) && !connection.has_calls());
    // Frames that arrive after the stream has closed are not forwarded to hyper.
    let late = [&update(1, 9)[..], &number(kind::RST_STREAM, 1, 8)].concat();
    assert_eq!(events(&mut connection, &late), []);
    assert_eq!(forwarded(&mut connection), b""[..]);
}

#[test]
fn response_needs_both_windows_and_hyper_gets_only_its_own_credit() {
    const LARGE: usize = 100_000;
    let mut connection = Connection::default();
    events(&mut connection, &start_call(1));
    respond(&mut connection, 1, LARGE);
    assert_eq!(data_of(&sent(&mut connection), 1), 65_535);
    // Opening only the stream window is not enough, and hyper's data is blocked too.
    events(&mut connection, &update(1, 1_000_000));
    let from_hyper = frame(kind::DATA, flag::END_STREAM, 3, &[1; 1000]);
    let ping = frame(6, 0, 0, &[0; 8]);
    connection.from_hyper.extend_from_slice(&from_hyper);
    connection.from_hyper.extend_from_slice(&ping);
    connection.forward_to_client();
    let frames = sent(&mut connection);
    assert_eq!(frames.len(), 1, "only frames exempt from flow control are sent");
    assert_eq!(frames[0].0.kind, 6);
    assert_eq!(events(&mut connection, &update(0, 1_000)), []);
    assert_eq!(forwarded(&mut connection), b""[..], "the update is credited to the fast path");
    assert_eq!(data_of(&sent(&mut connection), 3), 1_000);
    events(&mut connection, &update(0, 100_000));
    let frames = sent(&mut connection);
    assert!(has_end(&frames, 1));
    assert_eq!(data_of(&frames, 1), LARGE + 5 - 65_535);
    events(&mut connection, &update(0, 500));
    let reported = sum_of_updates(&forwarded(&mut connection));
    let own = i64::try_from(LARGE + 5).unwrap() - i64::from(connection.unreported);
    assert_eq!(reported, 1_000 + 100_000 + 500 - own);
}

fn sum_of_updates(mut bytes: &[u8]) -> i64 {
    let mut sum = 0;
    while let Some(header) = Header::parse(bytes) {
        bytes.advance(HEADER_BYTES);
        if (header.kind, header.stream, header.len) == (kind::WINDOW_UPDATE, 0, 4) {
            sum += i64::from((&bytes[..4]).get_u32());
        }
        bytes.advance(header.len);
    }
    sum
}

#[test]
fn hyper_data_has_priority_even_with_small_windows() {
    let mut connection = Connection::default();
    events(&mut connection, &start_call(1));
    respond(&mut connection, 1, 200_000);
    sent(&mut connection);
    let from_hyper = frame(kind::DATA, flag::END_STREAM, 3, &[1; 1000]);
    connection.from_hyper.extend_from_slice(&from_hyper);
    connection.forward_to_client();
    events(&mut connection, &update(1, 1_000_000));
    for _ in 0..9 {
        events(&mut connection, &update(0, 100));
        let frames = sent(&mut connection);
        assert_eq!((data_of(&frames, 3), data_of(&frames, 1)), (100, 0));
        assert!(!has_end(&frames, 3));
    }
    events(&mut connection, &update(0, 150));
    let frames = sent(&mut connection);
    assert_eq!((data_of(&frames, 3), data_of(&frames, 1)), (100, 50));
    assert!(has_end(&frames, 3) && connection.held_bytes == 0);
}

#[test]
fn smaller_initial_window_blocks_responses() {
    let mut connection = Connection::default();
    events(&mut connection, &start_call(1));
    let window = |bytes: u32| {
        let entry = [&setting::INITIAL_WINDOW_SIZE.to_be_bytes()[..], &bytes.to_be_bytes()];
        frame(kind::SETTINGS, 0, 0, &entry.concat())
    };
    // Acknowledge the settings as hyper would.
    let acknowledge = |connection: &mut Connection| {
        let ack = frame(kind::SETTINGS, flag::ACK, 0, &[]);
        connection.from_hyper.extend_from_slice(&ack);
        connection.forward_to_client();
    };
    events(&mut connection, &window(10));
    acknowledge(&mut connection);
    sent(&mut connection);
    respond(&mut connection, 1, 20);
    assert_eq!(data_of(&sent(&mut connection), 1), 10);
    assert_eq!(connection.waiting().count(), 1);
    events(&mut connection, &window(25));
    assert!(sent(&mut connection).is_empty(), "the new window is not acknowledged yet");
    acknowledge(&mut connection);
    let frames = sent(&mut connection);
    assert_eq!(frames[0].0.kind, kind::SETTINGS);
    assert!(data_of(&frames, 1) == 15 && has_end(&frames, 1));
    assert_eq!(connection.waiting().count(), 0);
}

/// Otherwise the client would treat data sent under the old settings as a protocol error.
#[test]
fn held_data_precedes_the_settings_acknowledgement() {
    let mut connection = Connection::default();
    events(&mut connection, &start_call(1));
    respond(&mut connection, 1, 100_000);
    sent(&mut connection);
    let smaller = [&setting::INITIAL_WINDOW_SIZE.to_be_bytes()[..], &[0; 4]].concat();
    events(&mut connection, &frame(kind::SETTINGS, 0, 0, &smaller));
    let data = frame(kind::DATA, 0, 3, &[1; 1000]);
    let acknowledged = frame(kind::SETTINGS, flag::ACK, 0, &[]);
    connection.from_hyper.extend_from_slice(&data);
    connection.from_hyper.extend_from_slice(&acknowledged);
    connection.forward_to_client();
    assert!(sent(&mut connection).is_empty(), "the window is exhausted");
    assert_eq!(connection.stream_window, WINDOW);
    events(&mut connection, &update(0, 1_000));
    let kinds: Vec<_> = sent(&mut connection).iter().map(|(header, _)| header.kind).collect();
    assert_eq!(kinds, [kind::DATA, kind::SETTINGS]);
    assert_eq!((connection.stream_window, connection.held_bytes), (0, 0));
}

/// A client retries the calls that a GOAWAY does not cover, and an intercepted call must not take effect twice.
#[test]
fn once_2_a_goaway_covers_intercepted_calls() {
    let mut connection = Connection::default();
    events(&mut connection, &[&hyper_call(1)[..], &start_call(5)].concat());
    let goaway = |last: u32| frame(kind::GOAWAY, 0, 0, &[last.to_be_bytes(), [0; 4]].concat());
    for (original, reported) in [(u32::MAX >> 1, u32::MAX >> 1), (1, 5)] {
        connection.from_hyper.extend_from_slice(&goaway(original));
        connection.forward_to_client();
        let (_, payload) = sent(&mut connection).remove(0);
        assert_eq!((&payload[..]).get_u32(), reported);
    }
    assert_eq!(events(&mut connection, &start_call(7)), []);
    assert!(sent(&mut connection).is_empty(), "a call after the GOAWAY gets no response");
    respond(&mut connection, 5, 1);
    assert!(has_end(&sent(&mut connection), 5));
}

/// The client may not have seen the GOAWAY yet, and would otherwise wait for a response.
#[test]
fn new_streams_are_refused_after_hyper_has_closed() {
    let mut connection = Connection::default();
    events(&mut connection, &start_call(1));
    connection.stop_accepting();
    for (stream, call) in [(3, start_call(3)), (5, hyper_call(5))] {
        let body = frame(kind::DATA, flag::END_STREAM, stream, &[0; 5]);
        assert_eq!(events(&mut connection, &[call, body].concat()), []);
        assert_eq!(connection.out.split(), number(kind::RST_STREAM, stream, code::REFUSED_STREAM));
    }
    assert_eq!(forwarded(&mut connection), b""[..]);
    respond(&mut connection, 1, 1);
    assert!(has_end(&sent(&mut connection), 1));
}

#[test]
fn header_table_size_zero_is_advertised() {
    let mut connection = Connection::default();
    let settings = frame(kind::SETTINGS, 0, 0, &[0, 3, 0, 0, 1, 0]);
    for _ in 0..2 {
        connection.from_hyper.extend_from_slice(&settings);
    }
    connection.forward_to_client();
    let frames = sent(&mut connection);
    assert_eq!(frames[0].1[..], [0, 3, 0, 0, 1, 0, 0, 1, 0, 0, 0, 0]);
    assert_eq!(frames[1].1[..], [0, 3, 0, 0, 1, 0]);
}

#[test]
fn received_data_is_acknowledged_and_a_rejected_upload_is_reset() {
    let mut connection = Connection::default();
    events(&mut connection, &start_call(1));
    let part = frame(kind::DATA, 0, 1, &[0; PAYLOAD_BYTES_MAX]);
    events(&mut connection, &part.repeat(UNACKNOWLEDGED_MAX as usize / PAYLOAD_BYTES_MAX));
    let frames = sent(&mut connection);
    let updates: Vec<_> = frames.iter().map(|(header, _)| header.stream).collect();
    assert_eq!(updates, [0, 1]);
    connection.finish(1, b"\x88");
    assert!(has_end(&sent(&mut connection), 1));
    assert_eq!(events(&mut connection, &part), []);
    assert_eq!(sent(&mut connection)[0].0.kind, kind::RST_STREAM);
    assert_eq!(forwarded(&mut connection), b""[..]);
}

#[test]
fn excess_calls_are_rejected_and_trailers_end_a_body() {
    let mut connection = Connection::default();
    let streams = u32::try_from(2 * STREAMS_MAX + 1).unwrap();
    for stream in (1..streams).step_by(2) {
        assert_eq!(events(&mut connection, &start_call(stream)).len(), 1);
    }
    assert_eq!(events(&mut connection, &start_call(streams)), []);
    assert_eq!(sent(&mut connection)[0].1[..], code::REFUSED_STREAM.to_be_bytes());
    let trailers = |block: &[u8]| {
        let flags = flag::END_HEADERS | flag::END_STREAM;
        frame(kind::HEADERS, flags, 1, block)
    };
    let end = events(&mut connection, &trailers(b"\x00\x01a\x01b"));
    assert!(matches!(end[..], [Event::Body { is_end: true, .. }]));
    // These trailers modify the dynamic table, which hyper owns.
    let changes = trailers(b"\x40\x01a\x01b");
    connection.from_client.extend_from_slice(&changes);
    assert!(connection.next_event().is_err());
}

/// ETCD-17
#[test]
fn an_etcd_call_is_intercepted_only_with_its_whole_body_in_the_first_window() {
    let mut connection = Connection::for_etcd(10);
    let start = |stream| frame(kind::HEADERS, flag::END_HEADERS, stream, &head("/etcdserverpb.KV/Put"));
    let data = |stream, flags, len| frame(kind::DATA, flags, stream, &vec![0; len]);
    let (incomplete, large) = ([start(3), data(3, 0, 5)].concat(), [start(5), data(5, flag::END_STREAM, 11)].concat());
    let all = [&start(1)[..], &incomplete, &data(1, 0, 10), &large, &data(1, flag::END_STREAM, 0)].concat();
    let intercepted = events(&mut connection, &all);
    assert!(matches!(intercepted[..], [Event::Started { stream: 1, .. }, _, Event::Body { is_end: true, .. }]));
    assert_eq!(forwarded(&mut connection), [incomplete, large].concat());

    // hyper accepts far more streams than the fast path.
    let calls = (7..).step_by(2).take(STREAMS_MAX).map(|id| [start(id), data(id, flag::END_STREAM, 5)].concat());
    let calls: Vec<_> = calls.collect();
    events(&mut connection, &calls.concat());
    assert_eq!(forwarded(&mut connection), calls[STREAMS_MAX - 1]);

    connection.from_hyper.unsplit(frame(kind::SETTINGS, 0, 0, b"\0\x03\0\0\0\x09\0\x04\0\x01\0\0"));
    connection.forward_to_client();
    assert_eq!(sent(&mut connection)[0].1, b"\0\x03\0\0\0\x09\0\x04\0\0\0\x0a\0\x01\0\0\0\0"[..]);
}

#[test]
fn a_part_of_a_response_is_kept_only_until_the_window_has_let_it_pass() {
    let mut connection = Connection::default();
    events(&mut connection, &start_call(1));
    let part = Bytes::from(vec![7; 70_000]);
    connection.respond_in_part(1, part.clone());
    let mut frames = Vec::new();
    for updates in [Vec::new(), [update(0, 70_000), update(1, 70_000)].concat()] {
        assert!(connection.is_waiting(1) && !part.is_unique());
        events(&mut connection, &updates);
        frames.extend(sent(&mut connection));
    }
    assert!(!connection.is_waiting(1) && part.is_unique() && !has_end(&frames, 1));
    connection.respond_in_part(1, Bytes::from_static(b"end"));
    connection.finish(1, TRAILERS);
    frames.extend(sent(&mut connection));
    assert!(data_of(&frames, 1) == 70_003 && has_end(&frames, 1) && !connection.has_calls());
    assert_eq!(frames.iter().filter(|(header, _)| header.kind == kind::HEADERS).count(), 2);
}

#[test]
fn long_lived_forwarded_stream_is_not_evicted() {
    let mut connection = Connection::default();
    events(&mut connection, &hyper_call(1));
    let end = |stream| frame(kind::HEADERS, flag::END_STREAM | flag::END_HEADERS, stream, b"\x88");
    for stream in (3..20_000).step_by(2) {
        events(&mut connection, &hyper_call(stream));
        connection.from_hyper.extend_from_slice(&end(stream));
        connection.forward_to_client();
        connection.out.clear();
        forwarded(&mut connection);
    }
    assert!(connection.forwarded.len() <= CLOSED_MAX + 1);
    events(&mut connection, &update(1, 9));
    assert_eq!(forwarded(&mut connection), update(1, 9));
}

/// RFC 7541, 4.2: the first block after the acknowledgement announces the reduced size.
#[test]
fn reduced_table_size_is_announced_once() {
    let mut connection = Connection::default();
    let settings = [0, 1, 0, 0, 0, 40];
    events(&mut connection, &frame(kind::SETTINGS, 0, 0, &settings));
    events(&mut connection, &[&start_call(1)[..], &start_call(3)].concat());
    let ack = frame(kind::SETTINGS, flag::ACK, 0, &[]);
    connection.from_hyper.extend_from_slice(&ack);
    connection.forward_to_client();
    sent(&mut connection);
    respond(&mut connection, 1, 1);
    assert_eq!(sent(&mut connection)[0].1[..3], [0x3f, 9, 0x88]);
    respond(&mut connection, 3, 1);
    assert_eq!(sent(&mut connection)[0].1[0], 0x88);
}

#[test]
fn headers_in_several_frames_stay_together() {
    let mut connection = Connection::default();
    let first = frame(kind::HEADERS, 0, 1, &head("/mareedb.v1.Kv/Put"));
    let second = frame(kind::CONTINUATION, flag::END_HEADERS, 1, b"");
    assert_eq!(events(&mut connection, &first), []);
    assert_eq!(events(&mut connection, &second), []);
    let both = [&first[..], &second].concat();
    assert_eq!(forwarded(&mut connection), both);
    connection.from_hyper.extend_from_slice(&first);
    connection.forward_to_client();
    assert!(connection.out.is_empty());
    connection.from_hyper.extend_from_slice(&second);
    connection.forward_to_client();
    assert_eq!(connection.out, both);
}

fn any_frame() -> impl Strategy<Value = BytesMut> {
    let payload = prop::collection::vec(any::<u8>(), 0..30);
    prop_oneof![
        (0..12u8, any::<u8>(), 0..12u32, payload)
            .prop_map(|(kind, flags, stream, payload)| frame(kind, flags, stream, &payload)),
        (0..12u32).prop_map(start_call),
        (0..12u32).prop_map(hyper_call),
        (0..12u32, any::<u32>()).prop_map(|(stream, bytes)| update(stream, bytes)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// For any input from either side, in any chunking, the connection does not panic, emits only complete frames and
    /// respects the client's window.
    #[test]
    fn hostile_frames_never_panic_and_no_window_is_exceeded(
        frames in prop::collection::vec((any_frame(), any::<bool>(), 0..200_000usize), 0..60),
        chunk in 1..40usize,
    ) {
        let mut connection = Connection::default();
        let mut window = WINDOW;
        for (mut frame, is_from_hyper, len) in frames {
            if is_from_hyper {
                // hyper always completes its header blocks.
                frame[4] |= flag::END_HEADERS;
                connection.from_hyper.extend_from_slice(&frame);
                connection.forward_to_client();
            } else {
                for chunk in frame.chunks(chunk) {
                    connection.from_client.extend_from_slice(chunk);
                    while let Ok(Some(event)) = connection.next_event() {
                        if let Event::Started { stream, .. } = event {
                            respond(&mut connection, stream, len);
                        }
                    }
                }
                window += sum_of_updates(&frame) & i64::from(u32::MAX >> 1);
            }
            let whole = complete_frame_len(&connection.out);
            prop_assert_eq!(whole.is_some(), !connection.out.is_empty());
            for (header, _) in sent(&mut connection) {
                if header.kind == kind::DATA {
                    window -= i64::try_from(header.len).unwrap();
                }
            }
            prop_assert!(window >= 0);
        }
    }
}
