//! The Unix stream socket transport. It writes length-prefixed frames to a buffer, which is flushed when it is full or
//! there is nothing more to send.

use crate::Error;
use crate::job::{Job, Load, Side};
use crate::load::{Figure, Requester, Responder, Sink, Source, spin};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream as Blocking;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, BufWriter};
use tokio::net::UnixStream;

const BUFFER_BYTES: usize = 64 << 10;

pub(crate) fn run(job: &Job) -> Result<Option<Figure>, Error> {
    // The parent passes the socket as standard input.
    let stream = Blocking::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    stream.set_nonblocking(true)?;
    if job.case.load.is_polled() {
        return run_polled(job, &stream);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(run_async(job, stream))
}

async fn run_async(job: &Job, stream: Blocking) -> Result<Option<Figure>, Error> {
    let (from, to) = UnixStream::from_std(stream)?.into_split();
    let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
    let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
    let mut frame = Vec::new();
    match (job.case.load, job.side) {
        (Load::Flow { .. }, Side::Source) => {
            let mut source = Source::new(job);
            while !source.is_done() {
                write(&mut to, source.next()).await?;
            }
            to.flush().await?;
            Ok(None)
        }
        (load @ Load::Flow { .. }, Side::Sink) => {
            let mut sink = Sink::new(load);
            loop {
                read(&mut from, &mut frame).await?;
                if sink.receive(&frame)? {
                    return Ok(Some(sink.figure()?));
                }
            }
        }
        (Load::RoundTrip { .. }, Side::Source) => {
            let mut requester = Requester::new(job);
            loop {
                write(&mut to, requester.next_request()).await?;
                to.flush().await?;
                read(&mut from, &mut frame).await?;
                if requester.receive(&frame)? {
                    return Ok(Some(requester.figure()?));
                }
            }
        }
        (load @ Load::RoundTrip { .. }, Side::Sink) => {
            let mut responder = Responder::new(load);
            loop {
                read(&mut from, &mut frame).await?;
                let (response, last) = responder.respond(&frame)?;
                write(&mut to, response).await?;
                to.flush().await?;
                if last {
                    return Ok(None);
                }
            }
        }
    }
}

async fn write(to: &mut (impl AsyncWriteExt + Unpin), message: &[u8]) -> Result<(), Error> {
    to.write_u32_le(u32::try_from(message.len())?).await?;
    to.write_all(message).await?;
    Ok(())
}

async fn read(from: &mut (impl AsyncReadExt + Unpin), frame: &mut Vec<u8>) -> Result<(), Error> {
    let length = from.read_u32_le().await? as usize;
    frame.resize(length, 0);
    from.read_exact(frame).await?;
    Ok(())
}

fn run_polled(job: &Job, stream: &Blocking) -> Result<Option<Figure>, Error> {
    let mut frame = Vec::new();
    match job.side {
        Side::Source => {
            let mut requester = Requester::new(job);
            loop {
                push(stream, requester.next_request(), &mut frame)?;
                let response = pull(stream, &mut frame)?;
                if requester.receive(response)? {
                    return Ok(Some(requester.figure()?));
                }
            }
        }
        Side::Sink => {
            let mut responder = Responder::new(job.case.load);
            let mut out = Vec::new();
            loop {
                let (response, last) = responder.respond(pull(stream, &mut frame)?)?;
                push(stream, response, &mut out)?;
                if last {
                    return Ok(None);
                }
            }
        }
    }
}

/// Writes a frame in one call. The socket always has space, because only one frame is in flight.
fn push(mut stream: &Blocking, message: &[u8], frame: &mut Vec<u8>) -> Result<(), Error> {
    frame.clear();
    frame.extend_from_slice(&u32::try_from(message.len())?.to_le_bytes());
    frame.extend_from_slice(message);
    stream.write_all(frame)?;
    Ok(())
}

/// Polls for a frame. Frames are written in one call and are much smaller than the socket buffer, so a read returns
/// either a whole frame or nothing.
fn pull<'a>(mut stream: &Blocking, frame: &'a mut Vec<u8>) -> Result<&'a [u8], Error> {
    frame.resize(4096, 0);
    let mut polls = 0;
    let bytes = loop {
        match stream.read(frame) {
            Ok(bytes) => break bytes,
            Err(error) if error.kind() == ErrorKind::WouldBlock => spin(&mut polls),
            Err(error) => return Err(error.into()),
        }
    };
    let length: [u8; 4] = frame[..4].try_into()?;
    if bytes != 4 + u32::from_le_bytes(length) as usize {
        return Err("received a partial frame".into());
    }
    Ok(&frame[4..bytes])
}
