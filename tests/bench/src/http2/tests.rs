use super::*;

fn http2() -> Http2 {
    Http2::new("127.0.0.1:7001".parse().unwrap())
}

/// Starts a call with an empty message.
fn start(http2: &mut Http2, path: &'static str) {
    http2.call(path, &(), Instant::now());
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.put_uint(payload.len() as u64, 3);
    bytes.put_u8(kind);
    bytes.put_u8(flags);
    bytes.put_u32(stream);
    bytes.put_slice(payload);
    bytes
}

fn status(code: &str) -> Vec<u8> {
    loona_hpack::Encoder::new().encode([(&b"grpc-status"[..], code.as_bytes())])
}

fn trailers(stream: u32, code: &str) -> Vec<u8> {
    let flags = flag::END_HEADERS | flag::END_STREAM;
    frame(kind::HEADERS, flags, stream, &status(code))
}

fn feed(http2: &mut Http2, bytes: &[u8]) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    http2.receive(bytes, |_, outcome| outcomes.push(outcome)).unwrap();
    outcomes
}

#[test]
fn repeated_headers_are_compressed_and_decode_identically() {
    let mut headers = http2().headers;
    let mut decoder = loona_hpack::Decoder::new();
    let cases = [("/a", None), ("/a", Some(6)), ("/b", None), ("/a", Some(6))];
    for (at, (path, len)) in cases.into_iter().chain([("/a", None); 3]).enumerate() {
        if at == cases.len() {
            headers.drop_table();
        }
        let block = headers.encode(path);
        assert!(len.is_none_or(|len| block.len() == len));
        let mut fields = decoder.decode(&block).unwrap();
        let pseudo_headers = fields.iter().take_while(|(name, _)| name[0] == b':');
        assert_eq!(pseudo_headers.count(), 4, "pseudo-headers must come first");
        fields.sort();
        let expected = [
            (":authority", "127.0.0.1:7001"),
            (":method", "POST"),
            (":path", path),
            (":scheme", "http"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        assert_eq!(fields, expected.map(|(name, value)| (name.into(), value.into())));
    }
}

/// Drains `out` and returns the payload of its DATA frames, and whether they end the stream. All of them must belong to
/// stream 1.
fn sent(http2: &mut Http2) -> (Vec<u8>, bool) {
    let mut frames = http2.out.split_off(0);
    let (mut body, mut is_end) = (Vec::new(), false);
    while !frames.is_empty() {
        let len = usize::try_from(frames.get_uint(3)).unwrap();
        let (kind, flags, stream) = (frames.get_u8(), frames.get_u8(), frames.get_u32());
        let payload = frames.split_to(len);
        if kind == kind::DATA {
            assert!(len <= FRAME_MAX && stream == 1 && !is_end);
            body.extend_from_slice(&payload);
            is_end = flags == flag::END_STREAM;
        }
    }
    (body, is_end)
}

fn window_update(stream: u32, bytes: u32) -> Vec<u8> {
    frame(kind::WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
}

#[test]
fn a_message_larger_than_the_windows_is_sent_as_they_open() {
    let mut http2 = http2();
    http2.out.clear();
    let message = vec![7u8; 1 << 20];
    http2.call("/a", &message, Instant::now());
    let (mut body, mut is_end) = sent(&mut http2);
    assert_eq!((body.len(), is_end), (65_535, false));
    assert!(!http2.can_start(), "the window is exhausted");
    let initial = [&[0, 4][..], &100_000u32.to_be_bytes()].concat();
    // Enlarge the initial window of all streams, then the windows of another stream, the connection and this stream.
    for (bytes, expected) in [
        (frame(kind::SETTINGS, 0, 0, &initial), 0),
        (window_update(3, 50_000), 0),
        (window_update(0, 2 << 20), 100_000 - 65_535),
        (window_update(1, 1_000), 1_000),
        (window_update(1, 2 << 20), (1 << 20) + 9 - 101_000),
    ] {
        assert!(!is_end);
        feed(&mut http2, &bytes);
        let (part, now_end) = sent(&mut http2);
        assert_eq!(part.len(), expected);
        body.extend(part);
        is_end = now_end;
    }
    assert!(is_end && http2.can_start());
    assert_eq!(body[0], 0);
    assert_eq!((&body[1..]).get_u32() as usize, body.len() - MESSAGE_HEADER);
    assert_eq!(Vec::<u8>::decode(&body[MESSAGE_HEADER..]).unwrap(), message);
}

#[test]
fn early_response_closes_the_stream() {
    let cancelled = frame(kind::RST_STREAM, 0, 1, &CANCEL.to_be_bytes());
    // The client does not reset a stream that the server has already reset.
    let reset = frame(kind::RST_STREAM, 0, 1, &[0; 4]);
    for (response, expected) in [(trailers(1, "8"), &cancelled[..]), (reset, &[])] {
        let mut http2 = http2();
        http2.call("/a", &vec![7u8; 1 << 20], Instant::now());
        http2.out.clear();
        assert_eq!(feed(&mut http2, &response).len(), 1);
        assert_eq!(http2.out[..], *expected);
        http2.out.clear();
        feed(&mut http2, &[window_update(1, 1 << 20), window_update(0, 1 << 20)].concat());
        assert!(http2.out.is_empty() && http2.can_start());
    }
}

#[test]
fn fragmented_out_of_order_responses_complete_their_calls() {
    let mut http2 = http2();
    for _ in 0..4 {
        start(&mut http2, "/a");
    }
    assert_eq!(http2.outstanding(), 4);
    let bytes = [trailers(7, "0"), trailers(1, "0"), trailers(3, "14")].concat();
    let mut outcomes = Vec::new();
    for byte in bytes {
        outcomes.extend(feed(&mut http2, &[byte]));
    }
    assert_eq!(outcomes, [Outcome::Accepted, Outcome::Accepted, Outcome::Other("Unavailable".into())]);
    assert_eq!(http2.outstanding(), 1);
    // Resets of streams that have ended, or were never started, are ignored.
    let code = [0; 4];
    assert_eq!(feed(&mut http2, &frame(kind::RST_STREAM, 0, 3, &code)), []);
    assert_eq!(feed(&mut http2, &frame(kind::RST_STREAM, 0, 99, &code)), []);
    assert_eq!(feed(&mut http2, &frame(kind::RST_STREAM, 0, 5, &code)).len(), 1);
    assert_eq!((http2.outstanding(), http2.oldest()), (0, None));
}

#[test]
fn server_limits_are_respected() {
    let mut http2 = http2();
    start(&mut http2, "/a");
    http2.out.clear();
    assert!(http2.can_start());
    assert_eq!(feed(&mut http2, &frame(kind::SETTINGS, 0, 0, &[0, 3, 0, 0, 0, 1])), []);
    assert!(!http2.can_start(), "the server allows only one concurrent stream");
    assert_eq!(http2.out[..], frame(kind::SETTINGS, flag::ACK, 0, &[]));
    feed(&mut http2, &trailers(1, "0"));
    assert!(http2.can_start());
    let before = http2.window;
    http2.window = 0;
    assert!(!http2.can_start());
    feed(&mut http2, &frame(kind::WINDOW_UPDATE, 0, 0, &100_000u32.to_be_bytes()));
    assert_eq!(http2.window, 100_000);
    assert!(http2.can_start() && before < 65_535);
    feed(&mut http2, &frame(kind::GOAWAY, 0, 0, &[0; 8]));
    assert!(!http2.can_start() && http2.is_exhausted());
}

#[test]
fn data_and_pings_are_acknowledged() {
    let mut http2 = http2();
    // The initial window lets the server send a response of any length without blocking.
    assert!(http2.out.ends_with(&window_update(0, WINDOW_INCREMENT)));
    start(&mut http2, "/a");
    http2.out.clear();
    let data = frame(kind::DATA, 0, 1, &vec![0; FRAME_MAX]);
    for _ in 1..UNACKNOWLEDGED_MAX as usize / FRAME_MAX {
        feed(&mut http2, &data);
        assert!(http2.out.is_empty());
    }
    feed(&mut http2, &data);
    assert_eq!(http2.out[..], window_update(0, UNACKNOWLEDGED_MAX));
    http2.out.clear();
    feed(&mut http2, &frame(kind::PING, 0, 0, b"12345678"));
    assert_eq!(http2.out[..], frame(kind::PING, flag::ACK, 0, b"12345678"));
}

#[test]
fn lost_connection_fails_all_calls_and_malformed_frames_are_errors() {
    let mut http2 = http2();
    start(&mut http2, "/a");
    let mut lost = 0;
    http2.fail_all(|_, _| lost += 1);
    assert_eq!((lost, http2.outstanding()), (1, 0));
    let ignore = |_: Instant, _: Outcome| {};
    assert!(self::http2().receive(&[255; 20], ignore).is_err());
    let bare = frame(kind::HEADERS, flag::END_STREAM, 1, &status("0"));
    assert!(self::http2().receive(&bare, ignore).is_err());
    let padded = flag::END_STREAM | flag::END_HEADERS | flag::PADDED;
    assert!(self::http2().receive(&frame(kind::HEADERS, padded, 1, &[9, 1]), ignore).is_err());
}
