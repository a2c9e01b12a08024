//! Counters of connections and refused requests, for each port.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn write_ports(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let [portal, self_service] = &self.portal_ports;
        let ports = [
            ("client", &self.client_port),
            ("peer", &self.peer_port),
            ("portal", &portal.connections),
            ("self_service", &self_service.connections),
        ];

        for (port, counters) in ports {
            let counts = counters.counts();
            let metric_name = |suffix: &str| format!("{port}_{suffix}");

            out.counter(
                &metric_name("connections"),
                "TLS handshakes that succeeded",
                counts.accepted,
            )?;
            out.counter(
                &metric_name("connections_resumed"),
                "TLS handshakes that resumed an earlier session",
                counts.resumed,
            )?;
            out.counter(
                &metric_name("tls_handshake_failures"),
                "TLS handshakes that failed or timed out",
                counts.handshake_failed.saturating_add(counts.handshake_timed_out),
            )?;
            out.counter(
                &metric_name("connections_refused"),
                "Connections closed because a connection limit was reached",
                counts.refused,
            )?;
            out.counter(
                &metric_name("connections_refused_per_address"),
                "Connections closed because the per-address connection limit was reached",
                counts.refused_per_address,
            )?;
        }

        out.counter(
            "client_proxy_headers_invalid",
            "Connections from an address in client_proxies that had no valid PROXY header",
            self.client_port.counts().proxy_header_invalid,
        )?;
        out.counter(
            "client_connections_evicted",
            "Anonymous connections closed to admit a new one at a connection limit",
            self.client_port.counts().evicted,
        )?;

        let load_counter = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        for (port, counters) in [("portal", portal), ("self_service", self_service)] {
            out.counter(
                &format!("{port}_oversized_headers"),
                "Requests refused because their header was too large",
                load_counter(&counters.oversized_headers),
            )?;
            out.counter(
                &format!("{port}_failovers"),
                "Times that the port stopped listening to send browsers to another server",
                load_counter(&counters.failovers),
            )?;
        }

        out.counter(
            "self_service_connections_expired",
            "Connections closed because they reached the maximum age",
            load_counter(&self_service.expired),
        )?;
        out.counter(
            "self_service_rate_limited",
            "Requests refused by the per-address rate limit",
            load_counter(&self_service.rate_limited),
        )
    }
}
