//! Plays a daemon and asks it; keeps a job's output and attracts its packets; describes a lab.

use std::assert_matches;
use std::net::IpAddr;
use std::path::Path;

use clap::Parser;
use migd::api::{
    ApiError, Client, ClientError, Connection, DaemonRequest, DaemonStatus, DirectoryHealth, ErrorKind, Exit, JobList,
    Reply, StatePaths, Stream,
};
use migd::lab::{BothWays, Faults, Kind, Layout, Names, Spec};
use migd::net::{NetConfig, Protocol, SocketDescription};
use migd::shim::links::Links;
use migd::shim::output::{Frame, Log, Reader};

pub fn main() -> super::Outcome {
    let files = tempfile::tempdir()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(api(files.path()))?;
    output(files.path())?;
    links()?;
    lab()?;
    others()
}

async fn api(directory: &Path) -> super::Outcome {
    let paths = StatePaths::new(directory);
    assert_eq!(paths.job("1").output(), directory.join("jobs/1/output.log"));
    let listener = tokio::net::UnixListener::bind(paths.control())?;
    let daemon = async {
        for _ in 0..2 {
            let mut connection = Connection::from(listener.accept().await?.0);
            match connection.receive::<DaemonRequest>().await? {
                Some(DaemonRequest::Status) => {
                    let status = DaemonStatus {
                        node: "a".into(),
                        version: "1".into(),
                        cluster: None,
                        prefix: None,
                        peer: ([10, 99, 0, 1], migd::daemon::PEER_PORT).into(),
                        pid: 1,
                        directory: DirectoryHealth::Local,
                    };
                    connection.send(&Reply::Ok(status)).await?;
                }
                other => {
                    let error = ApiError::new(ErrorKind::Invalid, format!("{other:?}")).hint("ask for the status");
                    connection.send(&Reply::<()>::Error(error)).await?;
                }
            }
        }
        std::io::Result::Ok(())
    };
    let client = Client::new(paths.control());
    let asker = async {
        let status: DaemonStatus = client.ask(&DaemonRequest::Status).await?;
        let refused = client.ask::<JobList>(&DaemonRequest::Jobs { all: true }).await;
        Ok::<_, ClientError>((status, refused))
    };
    let (served, answers) = tokio::join!(daemon, asker);
    served?;
    let (status, refused) = answers?;
    assert_eq!((status.node.as_str(), status.peer.port()), ("a", 7070));
    assert!(
        matches!(refused, Err(ClientError::Api(error)) if error.kind == ErrorKind::Invalid && error.hint.is_some())
    );
    Ok(())
}

fn output(directory: &Path) -> super::Outcome {
    let path = directory.join("output.log");
    let mut log = Log::create(&path, 10)?;
    log.append(Stream::Out, 1, b"hello ")?;
    log.append(Stream::Err, 2, b"world")?;
    let mut reader = Reader::new(&path, 12);
    let first = reader.next_frame()?.ok_or("the log is not empty")?;
    assert_eq!(first, Frame { stream: Stream::Out, offset: 12, time_ms: 1, bytes: b"llo ".to_vec() });
    assert_eq!(Frame::decode(&first.encode())?.map(|(frame, _)| frame), Some(first));
    assert_eq!(reader.next_frame()?.map(|frame| frame.bytes), Some(b"world".to_vec()));
    assert_eq!((reader.next_frame()?, log.next_offset()), (None, 21));
    Ok(())
}

fn links() -> super::Outcome {
    let inside = std::thread::spawn(|| {
        sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK)?;
        let addresses: [IpAddr; 1] = [[10, 77, 0, 5].into()];
        let (mut links, _tun) = Links::create(&addresses, &[]).map_err(std::io::Error::other)?;
        assert_eq!((links.device(), links.mtu()), ("mig0", 1500));
        links.attract().map_err(std::io::Error::other)?;
        let routes = || std::fs::read_to_string("/proc/thread-self/net/route");
        assert!(routes()?.contains("05004D0A"));
        links.withdraw();
        assert!(!routes()?.contains("05004D0A"));
        std::io::Result::Ok(())
    });
    Ok(inside.join().map_err(|_| "the thread panicked")??)
}

fn lab() -> super::Outcome {
    let names = Names::new("mine")?;
    let layout = Layout::plan(&names, 2, 1, "10.77.0.0/16")?;
    assert_eq!(
        layout.member("B").map(|member| (member.kind, member.address)),
        Some((Kind::Node, [10, 99, 0, 2].into()))
    );
    assert_eq!(migd::lab::state_directory("mine/A"), Some(names.state("A")));
    let spec = Spec { nodes: 3, ..Spec::new("mine")? };
    assert_eq!((spec.nodes, spec.clients, spec.prefix.as_str()), (3, 1, "10.77.0.0/16"));
    assert_eq!(BothWays::alike(Faults::default()), BothWays::default());
    Ok(())
}

fn others() -> super::Outcome {
    let socket = r#"{"key":null,"inode":5,"state":"LISTEN","local":"10.77.0.5:80","remote":null,"receive_queue":0,
        "send_queue":5,"tcp":null}"#;
    let socket: SocketDescription = serde_json::from_str(socket)?;
    assert_eq!((socket.protocol, socket.local), (Protocol::Tcp, Some("10.77.0.5:80".parse()?)));
    assert_eq!(NetConfig::default().mtu, 1500);
    let _: sys::seccomp::Program = migd::net::filter();
    assert_eq!(migd::demo::redis::encode(&[b"GET", b"x"]), b"*2\r\n$3\r\nGET\r\n$1\r\nx\r\n");
    assert_eq!(Exit::Signal(9).shell_status(), 137);
    let arguments = migd::cli::Arguments::try_parse_from(["migd", "run", "--name", "web", "true"])?;
    assert_matches!(arguments.command, migd::cli::Command::Run(run) if run.argv == ["true"]);
    Ok(())
}
