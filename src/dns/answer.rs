//! Builds the records that answer a DNS query.

use std::collections::HashSet;
use std::net::IpAddr;
use std::str::FromStr;

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::rdata::{A, AAAA, NS, SOA, SRV, TXT};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};

use super::zone::{ServiceTarget, Zone, ZoneLookupResult, address_to_dns_label};

/// Seconds for which resolvers may cache a negative answer.
const NEGATIVE_TTL_SECONDS: u32 = 1;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct DnsReply {
    pub code: ResponseCode,
    pub answers: Vec<Record>,
    /// The additional section: addresses of SRV targets.
    pub additionals: Vec<Record>,
    /// The zone's SOA record, for negative answers.
    pub soa: Option<Record>,
}

/// Answers a DNS query for `name`. `path` is `name` without the `domain` suffix, and `ttl` is in seconds. The list of
/// service instances is rotated by `rotation` positions, to spread the load.
pub(crate) fn build_reply(
    zone: &Zone,
    domain: &Name,
    name: &Name,
    path: &str,
    query_type: RecordType,
    ttl: u32,
    rotation: usize,
) -> DnsReply {
    let mut reply = DnsReply::default();
    let record = |data: RData| Record::from_rdata(name.clone(), ttl, data);
    let is_wanted = |own: RecordType| query_type == own || query_type == RecordType::ANY;
    match zone.lookup(path) {
        ZoneLookupResult::NxDomain => reply.code = ResponseCode::NXDomain,
        ZoneLookupResult::Machine(addresses) => {
            reply.answers = address_rdata(addresses, query_type).map(record).collect();
        }
        ZoneLookupResult::Address(address) => {
            reply.answers = address_rdata(&[address], query_type).map(record).collect();
        }
        ZoneLookupResult::EmptyNonTerminal if path.is_empty() => {
            let own = [(RecordType::SOA, soa_rdata(domain)), (RecordType::NS, RData::NS(NS(domain.clone())))];
            reply.answers =
                own.into_iter().filter(|(own, _)| is_wanted(*own)).map(|(_, data)| record(data)).collect();
        }
        ZoneLookupResult::EmptyNonTerminal => {}
        ZoneLookupResult::Service(mut targets) => {
            let first = rotation % targets.len();
            targets.rotate_left(first);
            let addresses = targets.iter().flat_map(|target| address_rdata(&target.addresses, query_type));
            reply.answers = addresses.map(record).collect();
            for target in &targets {
                if is_wanted(RecordType::SRV)
                    && let (Some(port), Some(machine)) = (target.port, srv_target(domain, target))
                {
                    let own = address_rdata(&target.addresses, RecordType::ANY);
                    reply.additionals.extend(own.map(|data| Record::from_rdata(machine.clone(), ttl, data)));
                    reply.answers.push(record(RData::SRV(SRV::new(1, 1, port, machine))));
                }
                if is_wanted(RecordType::TXT)
                    && !target.tags.is_empty()
                    && let Ok(text) = TXT::try_new(target.tags.iter().map(|tag| tag.clone().into_bytes()))
                {
                    reply.answers.push(record(RData::TXT(text)));
                }
            }
        }
    }
    deduplicate_records(&mut reply.answers);
    deduplicate_records(&mut reply.additionals);
    if reply.answers.is_empty() {
        reply.soa = Some(Record::from_rdata(domain.clone(), NEGATIVE_TTL_SECONDS, soa_rdata(domain)));
    }
    reply
}

/// Removes duplicate records, which RFC 2181, section 5 forbids. They arise because instances on one machine share an
/// address.
fn deduplicate_records(records: &mut Vec<Record>) {
    let mut seen = HashSet::new();
    records.retain(|record| seen.insert((record.name.clone(), record.data.clone())));
}

/// Returns A and AAAA data for the addresses that match the query type.
fn address_rdata(addresses: &[IpAddr], query_type: RecordType) -> impl Iterator<Item = RData> + '_ {
    addresses.iter().filter_map(move |address| match (address, query_type) {
        (IpAddr::V4(address), RecordType::A | RecordType::ANY) => Some(RData::A(A(*address))),
        (IpAddr::V6(address), RecordType::AAAA | RecordType::ANY) => Some(RData::AAAA(AAAA(*address))),
        _ => None,
    })
}

/// Returns the target name for an SRV record. This is normally the machine's DNS name. A service with its own IP address
/// gets the name `HEX.addr.DOMAIN`, where `HEX` is that address in hexadecimal.
fn srv_target(domain: &Name, target: &ServiceTarget) -> Option<Name> {
    let name = match target.addresses.first().filter(|_| target.has_own_address) {
        Some(address) => format!("{}.addr", address_to_dns_label(address)),
        None => format!("{}.machine", target.machine),
    };
    Name::from_str(&name).ok()?.append_domain(domain).ok()
}

fn soa_rdata(domain: &Name) -> RData {
    let admin = Name::from_str("hostmaster").and_then(|name| name.append_domain(domain));
    let admin = admin.unwrap_or_else(|_| domain.clone());
    RData::SOA(SOA::new(domain.clone(), admin, 1, 3600, 600, 86_400, NEGATIVE_TTL_SECONDS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::zone::tests::zone;

    #[test]
    fn two_instances_on_one_machine_give_one_address_and_two_ports() {
        let domain = Name::from_str("muster.").unwrap();
        let name = Name::from_str("many.service.muster.").unwrap();
        let ask = |query_type| {
            let reply = build_reply(&zone(), &domain, &name, "many.service", query_type, 5, 0);
            (reply.answers.len(), reply.additionals.len())
        };
        assert_eq!(ask(RecordType::A), (1, 0));
        assert_eq!(ask(RecordType::SRV), (2, 1));
    }
}
