use super::*;
use crate::grpc::fast_path::headers::{Method, put_field};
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
fn begin(stream: u32) -> BytesMut {
    let block = head("/mareedb.v1.Kv/Put");
    frame(kind::HEADERS, flag::END_HEADERS, stream, &block)
}

/// Returns the HEADERS frame of a call that hyper serves.
fn foreign(stream: u32) -> BytesMut {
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
fn passed(connection: &mut Connection) -> BytesMut {
    connection.to_hyper.split()
}

fn sent(connection: &mut Connection) -> Vec<(Header, BytesMut)> {
    let mut out = connection.out.split();
    let mut frames = Vec::new();
    while let Some(header) = Header::of(&out) {
        let mut frame = out.split_to(HEADER_BYTES + header.len);
        frame.advance(HEADER_BYTES);
        frames.push((header, frame));
    }
    assert!(out.is_empty(), "the output ends with a partial frame");
    frames
}

fn answer(connection: &mut Connection, stream: u32, len: usize) {
    connection.answer(stream, len, |out| out.put_bytes(7, len));
}

fn data_of(frames: &[(Header, BytesMut)], stream: u32) -> usize {
    let data = frames.iter().filter(|(header, _)| (header.kind, header.stream) == (kind::DATA, stream));
    data.map(|(header, _)| header.len).sum()
}

fn has_end(frames: &[(Header, BytesMut)], stream: u32) -> bool {
    frames.iter().any(|(header, _)| header.stream == stream && header.has(flag::END_STREAM))
}

#[test]
fn a_put_is_taken_out_and_answered_and_hyper_gets_the_rest() {
    let mut connection = Connection::default();
    let data = frame(kind::DATA, flag::END_STREAM, 1, b"message");
    let all = [&begin(1)[..], &foreign(3), &data, &update(3, 9)].concat();
    let taken = events(&mut connection, &all);
    let head = Head { method: Method::Put, timeout_ms: None, token: None };
    assert_eq!(
        taken,
        [Event::Begun { stream: 1, head }, Event::Body { stream: 1, bytes: b"message"[..].into(), is_end: true }]
    );
    let rest = [&foreign(3)[..], &update(3, 9)].concat();
    assert_eq!(passed(&mut connection), rest);
    answer(&mut connection, 1, 10);
    let frames = sent(&mut connection);
    let kinds: Vec<_> = frames.iter().map(|(header, _)| header.kind).collect();
    assert_eq!(kinds, [kind::HEADERS, kind::DATA, kind::HEADERS]);
    assert_eq!(frames[1].1[..5], [0, 0, 0, 0, 10]);
    assert!(has_end(&frames, 1) && !connection.has_calls());
    // Frames that arrive after the stream has closed are not forwarded to hyper.
    let late = [&update(1, 9)[..], &number(kind::RST_STREAM, 1, 8)].concat();
    assert_eq!(events(&mut connection, &late), []);
    assert_eq!(passed(&mut connection), b""[..]);
}

#[test]
fn an_answer_waits_for_both_windows_and_hyper_learns_only_of_its_own_bytes() {
    const LARGE: usize = 100_000;
    let mut connection = Connection::default();
    events(&mut connection, &begin(1));
    answer(&mut connection, 1, LARGE);
    assert_eq!(data_of(&sent(&mut connection), 1), 65_535);
    // Opening only the stream window is not enough, and hyper's data is blocked too.
    events(&mut connection, &update(1, 1_000_000));
    let hypers = frame(kind::DATA, flag::END_STREAM, 3, &[1; 1000]);
    let ping = frame(6, 0, 0, &[0; 8]);
    connection.from_hyper.extend_from_slice(&hypers);
    connection.from_hyper.extend_from_slice(&ping);
    connection.pass_on();
    let frames = sent(&mut connection);
    assert_eq!(frames.len(), 1, "only frames exempt from flow control are sent");
    assert_eq!(frames[0].0.kind, 6);
    assert_eq!(events(&mut connection, &update(0, 1_000)), []);
    assert_eq!(passed(&mut connection), b""[..], "the update is credited to the fast path");
    assert_eq!(data_of(&sent(&mut connection), 3), 1_000);
    events(&mut connection, &update(0, 100_000));
    let frames = sent(&mut connection);
    assert!(has_end(&frames, 1));
    assert_eq!(data_of(&frames, 1), LARGE + 5 - 65_535);
    events(&mut connection, &update(0, 500));
    let told = sum_of_updates(&passed(&mut connection));
    let own = i64::try_from(LARGE + 5).unwrap() - i64::from(connection.unreported);
    assert_eq!(told, 1_000 + 100_000 + 500 - own);
}

fn sum_of_updates(mut bytes: &[u8]) -> i64 {
    let mut sum = 0;
    while let Some(header) = Header::of(bytes) {
        bytes.advance(HEADER_BYTES);
        if (header.kind, header.stream, header.len) == (kind::WINDOW_UPDATE, 0, 4) {
            sum += i64::from((&bytes[..4]).get_u32());
        }
        bytes.advance(header.len);
    }
    sum
}

#[test]
fn hypers_data_takes_the_smallest_windows_before_answers_do() {
    let mut connection = Connection::default();
    events(&mut connection, &begin(1));
    answer(&mut connection, 1, 200_000);
    sent(&mut connection);
    let hypers = frame(kind::DATA, flag::END_STREAM, 3, &[1; 1000]);
    connection.from_hyper.extend_from_slice(&hypers);
    connection.pass_on();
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
fn a_smaller_window_in_the_settings_holds_answers_back() {
    let mut connection = Connection::default();
    events(&mut connection, &begin(1));
    let window = |bytes: u32| {
        let entry = [&setting::INITIAL_WINDOW_SIZE.to_be_bytes()[..], &bytes.to_be_bytes()];
        frame(kind::SETTINGS, 0, 0, &entry.concat())
    };
    // Acknowledge the settings as hyper would.
    let acknowledge = |connection: &mut Connection| {
        let ack = frame(kind::SETTINGS, flag::ACK, 0, &[]);
        connection.from_hyper.extend_from_slice(&ack);
        connection.pass_on();
    };
    events(&mut connection, &window(10));
    acknowledge(&mut connection);
    sent(&mut connection);
    answer(&mut connection, 1, 20);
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
fn a_client_gets_what_was_sent_before_its_settings_were_acknowledged_first() {
    let mut connection = Connection::default();
    events(&mut connection, &begin(1));
    answer(&mut connection, 1, 100_000);
    sent(&mut connection);
    let smaller = [&setting::INITIAL_WINDOW_SIZE.to_be_bytes()[..], &[0; 4]].concat();
    events(&mut connection, &frame(kind::SETTINGS, 0, 0, &smaller));
    let data = frame(kind::DATA, 0, 3, &[1; 1000]);
    let acknowledged = frame(kind::SETTINGS, flag::ACK, 0, &[]);
    connection.from_hyper.extend_from_slice(&data);
    connection.from_hyper.extend_from_slice(&acknowledged);
    connection.pass_on();
    assert!(sent(&mut connection).is_empty(), "the window is exhausted");
    assert_eq!(connection.stream_window, WINDOW);
    events(&mut connection, &update(0, 1_000));
    let kinds: Vec<_> = sent(&mut connection).iter().map(|(header, _)| header.kind).collect();
    assert_eq!(kinds, [kind::DATA, kind::SETTINGS]);
    assert_eq!((connection.stream_window, connection.held_bytes), (0, 0));
}

/// A client retries the calls that a GOAWAY does not cover, and an intercepted call must not take effect twice.
#[test]
fn once_2_a_goaway_covers_the_calls_that_hyper_does_not_know() {
    let mut connection = Connection::default();
    events(&mut connection, &[&foreign(1)[..], &begin(5)].concat());
    let goaway = |last: u32| frame(kind::GOAWAY, 0, 0, &[last.to_be_bytes(), [0; 4]].concat());
    for (said, told) in [(u32::MAX >> 1, u32::MAX >> 1), (1, 5)] {
        connection.from_hyper.extend_from_slice(&goaway(said));
        connection.pass_on();
        let (_, payload) = sent(&mut connection).remove(0);
        assert_eq!((&payload[..]).get_u32(), told);
    }
    assert_eq!(events(&mut connection, &begin(7)), []);
    assert!(sent(&mut connection).is_empty(), "a call after the GOAWAY gets no response");
    answer(&mut connection, 5, 1);
    assert!(has_end(&sent(&mut connection), 5));
}

#[test]
fn clients_are_told_that_there_is_no_table_for_headers() {
    let mut connection = Connection::default();
    let settings = frame(kind::SETTINGS, 0, 0, &[0, 3, 0, 0, 1, 0]);
    for _ in 0..2 {
        connection.from_hyper.extend_from_slice(&settings);
    }
    connection.pass_on();
    let frames = sent(&mut connection);
    assert_eq!(frames[0].1[..], [0, 3, 0, 0, 1, 0, 0, 1, 0, 0, 0, 0]);
    assert_eq!(frames[1].1[..], [0, 3, 0, 0, 1, 0]);
}

#[test]
fn received_data_is_acknowledged_and_a_refused_upload_is_stopped() {
    let mut connection = Connection::default();
    events(&mut connection, &begin(1));
    let part = frame(kind::DATA, 0, 1, &[0; PAYLOAD_BYTES_MAX]);
    events(&mut connection, &[&part[..], &part].concat());
    let frames = sent(&mut connection);
    let updates: Vec<_> = frames.iter().map(|(header, _)| header.stream).collect();
    assert_eq!(updates, [0, 1]);
    connection.fail(1, b"\x88");
    assert!(has_end(&sent(&mut connection), 1));
    assert_eq!(events(&mut connection, &part), []);
    assert_eq!(sent(&mut connection)[0].0.kind, kind::RST_STREAM);
    assert_eq!(passed(&mut connection), b""[..]);
}

#[test]
fn more_calls_than_allowed_are_refused_and_trailers_end_a_body() {
    let mut connection = Connection::default();
    let streams = u32::try_from(2 * STREAMS_MAX + 1).unwrap();
    for stream in (1..streams).step_by(2) {
        assert_eq!(events(&mut connection, &begin(stream)).len(), 1);
    }
    assert_eq!(events(&mut connection, &begin(streams)), []);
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

#[test]
fn a_stream_of_hypers_that_lasts_stays_its_own() {
    let mut connection = Connection::default();
    events(&mut connection, &foreign(1));
    let end = |stream| frame(kind::HEADERS, flag::END_STREAM | flag::END_HEADERS, stream, b"\x88");
    for stream in (3..20_000).step_by(2) {
        events(&mut connection, &foreign(stream));
        connection.from_hyper.extend_from_slice(&end(stream));
        connection.pass_on();
        connection.out.clear();
        passed(&mut connection);
    }
    assert!(connection.passed.len() <= PASSED_MAX);
    events(&mut connection, &update(1, 9));
    assert_eq!(passed(&mut connection), update(1, 9));
}

/// RFC 7541, 4.2: the first block after the acknowledgement announces the reduced size.
#[test]
fn a_smaller_table_of_the_clients_is_named_once() {
    let mut connection = Connection::default();
    let settings = [0, 1, 0, 0, 0, 40];
    events(&mut connection, &frame(kind::SETTINGS, 0, 0, &settings));
    events(&mut connection, &[&begin(1)[..], &begin(3)].concat());
    let ack = frame(kind::SETTINGS, flag::ACK, 0, &[]);
    connection.from_hyper.extend_from_slice(&ack);
    connection.pass_on();
    sent(&mut connection);
    answer(&mut connection, 1, 1);
    assert_eq!(sent(&mut connection)[0].1[..3], [0x3f, 9, 0x88]);
    answer(&mut connection, 3, 1);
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
    assert_eq!(passed(&mut connection), both);
    connection.from_hyper.extend_from_slice(&first);
    connection.pass_on();
    assert!(connection.out.is_empty());
    connection.from_hyper.extend_from_slice(&second);
    connection.pass_on();
    assert_eq!(connection.out, both);
}

fn any_frame() -> impl Strategy<Value = BytesMut> {
    let payload = prop::collection::vec(any::<u8>(), 0..30);
    prop_oneof![
        (0..12u8, any::<u8>(), 0..12u32, payload)
            .prop_map(|(kind, flags, stream, payload)| frame(kind, flags, stream, &payload)),
        (0..12u32).prop_map(begin),
        (0..12u32).prop_map(foreign),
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
        piece in 1..40usize,
    ) {
        let mut connection = Connection::default();
        let mut window = WINDOW;
        for (mut frame, is_hypers, len) in frames {
            if is_hypers {
                // hyper always completes its header blocks.
                frame[4] |= flag::END_HEADERS;
                connection.from_hyper.extend_from_slice(&frame);
                connection.pass_on();
            } else {
                for piece in frame.chunks(piece) {
                    connection.from_client.extend_from_slice(piece);
                    while let Ok(Some(event)) = connection.next_event() {
                        if let Event::Begun { stream, .. } = event {
                            answer(&mut connection, stream, len);
                        }
                    }
                }
                window += sum_of_updates(&frame) & i64::from(u32::MAX >> 1);
            }
            let whole = whole_frames(&connection.out);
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
