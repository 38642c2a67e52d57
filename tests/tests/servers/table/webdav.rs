//! A client that uses nginx's WebDAV module as a database, with a file for each key.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::clients::{Client, line};

/// One HTTP/1.1 connection.
pub struct WebDav(BufReader<TcpStream>);

impl WebDav {
    pub fn open(stream: TcpStream) -> Result<Box<dyn Client>> {
        let mut client = WebDav(BufReader::new(stream));
        client.count()?;
        Ok(Box::new(client))
    }

    /// Returns the body of the response, or nothing if a file to read is missing.
    fn request(&mut self, method: &str, file: &str, body: &str) -> Result<String> {
        let request = format!("{method} /{file} HTTP/1.1\r\nHost: web\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        self.0.get_mut().write_all(request.as_bytes())?;
        let status = line(&mut self.0)?;
        let (mut length, mut is_chunked) = (0, false);
        while let Some((name, value)) = line(&mut self.0)?.split_once(": ") {
            match name {
                "Content-Length" => length = value.parse()?,
                "Transfer-Encoding" => is_chunked = true,
                _ => {}
            }
        }
        let body = if is_chunked { self.chunks()? } else { self.bytes(length)? };
        if method == "GET" && status.starts_with("HTTP/1.1 404") {
            return Ok(String::new());
        }
        ensure!(status.starts_with("HTTP/1.1 2"), "{method} /{file}: {status}");
        Ok(body)
    }

    fn chunks(&mut self) -> Result<String> {
        let mut body = String::new();
        loop {
            let length = usize::from_str_radix(&line(&mut self.0)?, 16)?;
            body += &self.bytes(length)?;
            line(&mut self.0)?;
            if length == 0 {
                return Ok(body);
            }
        }
    }

    fn bytes(&mut self, length: usize) -> Result<String> {
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes)?;
        Ok(String::from_utf8(bytes)?)
    }

    fn listing(&mut self) -> Result<Vec<Value>> {
        Ok(serde_json::from_str(&self.request("GET", "", "")?)?)
    }
}

impl Client for WebDav {
    fn put(&mut self, key: u64, value: &str) -> Result<()> {
        self.request("PUT", &key.to_string(), value).map(drop)
    }

    fn get(&mut self, key: u64) -> Result<String> {
        self.request("GET", &key.to_string(), "")
    }

    fn count(&mut self) -> Result<usize> {
        Ok(self.listing()?.len())
    }

    fn check(&mut self) -> Result<()> {
        let damaged = self.listing()?.into_iter().find(|entry| entry["type"] != "file" || entry["size"] == 0);
        ensure!(damaged.is_none(), "{damaged:?} is not a value");
        Ok(())
    }
}
