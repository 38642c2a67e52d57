//! The members of the kernel's structures that describe a TCP socket.

use std::io;
use std::sync::OnceLock;

use crate::btf::{Btf, Field};

/// Declares groups of members. Each kind of socket begins with the more general kind, so their offsets have one origin.
/// A second name is that of earlier kernels.
macro_rules! groups {
    ($($group:ident { $($name:ident: $path:literal $(or $former:literal)?,)* })*) => {$(
        #[derive(Debug)]
        pub(super) struct $group {
            $(pub $name: Field,)*
        }

        impl $group {
            fn find(btf: &Btf) -> io::Result<$group> {
                Ok($group { $($name: btf.field($path)$(.or_else(|_| btf.field($former)))??,)* })
            }
        }
    )*};
}

groups! {
    Common {
        family: "sock_common.skc_family",
        state: "sock_common.skc_state",
        namespace: "sock_common.skc_net",
        v6_only: "sock_common.skc_ipv6only",
        local: "sock_common.skc_rcv_saddr",
        remote: "sock_common.skc_daddr",
        local6: "sock_common.skc_v6_rcv_saddr",
        remote6: "sock_common.skc_v6_daddr",
        bound_port: "sock_common.skc_num",
        remote_port: "sock_common.skc_dport",
    }
    Full {
        flags: "sock_common.skc_flags",
        socket: "sock.sk_socket",
        kind: "sock.sk_type",
        protocol: "sock.sk_protocol",
        error: "sock.sk_err",
        shutdown: "sock.sk_shutdown",
        locks: "sock.sk_userlocks",
        send_buffer: "sock.sk_sndbuf",
        receive_buffer: "sock.sk_rcvbuf",
        backlog: "sock.sk_max_ack_backlog",
        waiting: "sock.sk_ack_backlog",
        local_port: "inet_sock.inet_sport",
        path_mtu: "inet_connection_sock.icsk_pmtu_cookie",
        snd_una: "tcp_sock.snd_una",
        snd_nxt: "tcp_sock.snd_nxt",
        snd_up: "tcp_sock.snd_up",
        snd_wnd: "tcp_sock.snd_wnd",
        write_seq: "tcp_sock.write_seq",
        copied_seq: "tcp_sock.copied_seq",
        rcv_nxt: "tcp_sock.rcv_nxt",
        rcv_wup: "tcp_sock.rcv_wup",
        rcv_wnd: "tcp_sock.rcv_wnd",
        urg_data: "tcp_sock.urg_data",
        urg_seq: "tcp_sock.urg_seq",
        srtt: "tcp_sock.srtt_us",
        segs_out: "tcp_sock.segs_out",
        bytes_acked: "tcp_sock.bytes_acked",
        bytes_received: "tcp_sock.bytes_received",
        window_clamp: "tcp_sock.window_clamp",
        nonagle: "tcp_sock.nonagle",
        ts_offset: "tcp_sock.tsoffset",
        ts_recent: "tcp_sock.rx_opt.ts_recent",
        timestamps: "tcp_sock.rx_opt.tstamp_ok",
        sack: "tcp_sock.rx_opt.sack_ok",
        snd_wscale: "tcp_sock.rx_opt.snd_wscale",
        rcv_wscale: "tcp_sock.rx_opt.rcv_wscale",
        mss: "tcp_sock.rx_opt.mss_clamp",
        user_mss: "tcp_sock.rx_opt.user_mss",
    }
    Request {
        rcv_wnd: "sock_common.skc_rcv_wnd",
        mss: "request_sock.mss",
        ts_recent: "request_sock.ts_recent",
        next: "request_sock.dl_next",
        child: "request_sock.sk",
        timestamps: "inet_request_sock.tstamp_ok",
        sack: "inet_request_sock.sack_ok",
        snd_wscale: "inet_request_sock.snd_wscale",
        rcv_wscale: "inet_request_sock.rcv_wscale",
        scaling: "inet_request_sock.wscale_ok",
        irs: "tcp_request_sock.rcv_isn",
        iss: "tcp_request_sock.snt_isn",
        ts_offset: "tcp_request_sock.ts_off",
    }
    TimeWait {
        rcv_nxt: "sock_common.skc_tw_rcv_nxt",
        snd_nxt: "sock_common.skc_tw_snd_nxt",
        substate: "inet_timewait_sock.tw_substate",
        rcv_wscale: "inet_timewait_sock.tw_rcv_wscale",
        rcv_wnd: "tcp_timewait_sock.tw_rcv_wnd",
        ts_offset: "tcp_timewait_sock.tw_ts_offset",
        ts_recent: "tcp_timewait_sock.tw_ts_recent",
        ts_recent_stamp: "tcp_timewait_sock.tw_ts_recent_stamp",
    }
    File {
        sock: "socket.sk",
        state: "socket.state",
        inode: "socket_alloc.vfs_inode.i_ino",
    }
    Queues {
        accept: "inet_connection_sock.icsk_accept_queue.rskq_accept_head",
        receive: "sock.sk_receive_queue.next",
        write: "sock.sk_write_queue.next",
        retransmit: "sock.tcp_rtx_queue.rb_node",
        reuseport: "sock.sk_reuseport_cb",
        reuseport_program: "sock_reuseport.prog",
    }
    Buffer {
        next: "sk_buff.next",
        left: "sk_buff.rbnode.rb_left",
        right: "sk_buff.rbnode.rb_right",
        control: "sk_buff.cb",
        seq: "tcp_skb_cb.seq",
        len: "sk_buff.len",
        paged_len: "sk_buff.data_len",
        head: "sk_buff.head",
        data: "sk_buff.data",
        end: "sk_buff.end",
        fragment_count: "skb_shared_info.nr_frags",
        fragment_list: "skb_shared_info.frag_list",
        fragments: "skb_shared_info.frags",
        page: "skb_frag.netmem" or "bio_vec.bv_page",
        page_offset: "skb_frag.offset" or "bio_vec.bv_offset",
        page_len: "skb_frag.len" or "bio_vec.bv_len",
    }
    Paging {
        mm: "task_struct.mm",
        table: "mm_struct.pgd",
        table_owner: "ptdesc.pt_mm" or "page.pt_mm",
    }
    Sysctls {
        notsent_lowat: "net.ipv4.sysctl_tcp_notsent_lowat",
    }
}

/// The members that hold socket options and nothing else. Without one, sockets that differ would count as equal.
const OPTIONS: [(&str, &str); 5] = [
    ("sock_common", "skc_family skc_reuse skc_reuseport skc_ipv6only skc_bound_dev_if"),
    (
        "sock",
        "sk_peek_off sk_ll_usec sk_prefer_busy_poll sk_rcvtimeo sk_sndtimeo sk_rcvlowat sk_tsflags sk_max_pacing_rate \
         sk_priority sk_mark sk_uid sk_no_check_tx sk_lingertime sk_txrehash sk_clockid",
    ),
    ("inet_sock", "uc_ttl tos min_ttl pmtudisc uc_index"),
    ("inet_connection_sock", "icsk_ca_ops icsk_syn_retries icsk_user_timeout icsk_accept_queue.rskq_defer_accept"),
    (
        "tcp_sock",
        "notsent_lowat thin_lto save_syn keepalive_time keepalive_intvl keepalive_probes linger2 tcp_tx_delay \
         rx_opt.user_mss fastopen_no_cookie inet_conn.icsk_accept_queue.fastopenq.max_qlen",
    ),
];
const OPTIONS6: (&str, &str) = ("tcp6_sock.inet6", "hop_limit tclass pmtudisc rxopt srcprefs ucast_oif");
/// Members that came with their options.
const PORT_RANGE: &str = "inet_sock.local_port_range";
const USEC_TIMESTAMPS: &str = "tcp_sock.tcp_usec_ts";
/// Linux 6.6 has gathered the flags of IPv4 in one member, and 6.7 those of IPv6. These are the former members of each.
const FLAGS: &str = "inet_sock.inet_flags";
const FORMER_FLAGS: (&str, &str) = (
    "inet_sock",
    "cmsg_flags recverr recverr_rfc4884 freebind transparent mc_loop mc_all bind_address_no_port defer_connect",
);
const FORMER_FLAGS6: (&str, &str) = (
    "tcp6_sock.inet6",
    "recverr recverr_rfc4884 sndflow repflow dontfrag autoflowlabel autoflowlabel_set mc_loop mc_all",
);
/// The members that exist only with `CONFIG_NET_RX_BUSY_POLL`, as does [`BUSY_POLL`].
const OPTIONAL: [&str; 2] = ["sk_ll_usec", "sk_prefer_busy_poll"];
const BUSY_POLL: &str = "napi_busy_loop";

/// The members that are zero unless the socket uses a feature that can't be read back.
const FEATURES: [(&str, &str); 7] = [
    ("sock.sk_filter", "a socket filter"),
    ("inet_sock.inet_opt", "IP options"),
    ("inet_connection_sock.icsk_ulp_ops", "an upper layer protocol"),
    (USEC_TIMESTAMPS, "microsecond timestamps"),
    ("tcp_sock.fastopen_rsk", "TCP Fast Open"),
    ("tcp6_sock.inet6.opt", "IPv6 extension headers"),
    ("tcp6_sock.inet6.min_hopcount", "IPV6_MINHOPCOUNT"),
];

/// Sizes of structures, in bytes.
#[derive(Debug)]
pub(super) struct Sizes {
    pub socket: usize,
    pub socket6: usize,
    pub request: usize,
    pub time_wait: usize,
    pub buffer: usize,
    pub shared_info: usize,
    pub fragment: usize,
    pub page: usize,
}

/// The BTF IDs of kernel functions.
#[derive(Debug)]
pub(super) struct Functions {
    /// Since Linux 6.9.
    pub assign_request: Option<u32>,
    pub iterate_sockets: u32,
    pub iterate_files: u32,
}

#[derive(Debug)]
pub(super) struct Layout {
    pub functions: Functions,
    pub sizes: Sizes,
    pub common: Common,
    pub full: Full,
    pub request: Request,
    pub time_wait: TimeWait,
    pub file: File,
    pub queues: Queues,
    pub buffer: Buffer,
    pub paging: Paging,
    pub sysctls: Sysctls,
    pub options: Vec<Field>,
    pub features: Vec<(Field, &'static str)>,
}

impl Layout {
    pub fn of_kernel() -> io::Result<&'static Layout> {
        static LAYOUT: OnceLock<Layout> = OnceLock::new();
        if let Some(layout) = LAYOUT.get() {
            return Ok(layout);
        }
        let btf =
            Btf::of_kernel().map_err(|error| io::Error::other(format!("can't read the kernel's BTF: {error}")))?;
        let layout = Layout::find(&btf)?;
        Ok(LAYOUT.get_or_init(|| layout))
    }

    fn find(btf: &Btf) -> io::Result<Layout> {
        let has_busy_poll = btf.function(BUSY_POLL).is_ok();
        let flags = btf.field(FLAGS).ok();
        let options = OPTIONS.iter().chain([&OPTIONS6]).chain(flags.is_none().then_some(&FORMER_FLAGS)).flat_map(
            |(structure, members)| {
                let required = members.split(' ').filter(move |member| has_busy_poll || !OPTIONAL.contains(member));
                required.map(move |member| btf.field(&format!("{structure}.{member}")))
            },
        );
        let (inet6, former_flags6) = FORMER_FLAGS6;
        let others = former_flags6.split(' ').map(|member| format!("{inet6}.{member}")).chain([PORT_RANGE.to_owned()]);
        let options = options.chain(others.filter_map(|path| btf.field(&path).ok()).chain(flags).map(Ok));
        let features = FEATURES.iter().filter(|(path, _)| *path != USEC_TIMESTAMPS || btf.field(path).is_ok());
        Ok(Layout {
            functions: Functions {
                assign_request: btf.function("bpf_sk_assign_tcp_reqsk").ok(),
                iterate_sockets: btf.function("bpf_iter_tcp")?,
                iterate_files: btf.function("bpf_iter_task_file")?,
            },
            sizes: Sizes {
                socket: btf.size("tcp_sock")?,
                socket6: btf.size("tcp6_sock")?,
                request: btf.size("tcp_request_sock")?,
                time_wait: btf.size("tcp_timewait_sock")?,
                buffer: btf.size("sk_buff")?,
                shared_info: btf.size("skb_shared_info")?,
                fragment: btf.size("skb_frag").or_else(|_| btf.size("bio_vec"))?,
                page: btf.size("page")?,
            },
            common: Common::find(btf)?,
            full: Full::find(btf)?,
            request: Request::find(btf)?,
            time_wait: TimeWait::find(btf)?,
            file: File::find(btf)?,
            queues: Queues::find(btf)?,
            buffer: Buffer::find(btf)?,
            paging: Paging::find(btf)?,
            sysctls: Sysctls::find(btf)?,
            options: options.collect::<io::Result<_>>()?,
            features: features.map(|(path, name)| Ok((btf.field(path)?, *name))).collect::<io::Result<_>>()?,
        })
    }
}
