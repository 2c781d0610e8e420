// Reads addresses as users type them.

/** Returns the bits of an IP address as a text of 0 and 1, or null if it is none. */
function bits(address) {
  const binary = (number, length) => number.toString(2).padStart(length, "0");
  if (/^((0|[1-9]\d{0,2})(\.(?!$)|$)){4}$/.test(address)) {
    const bytes = address.split(".").map(Number);
    return bytes.every((byte) => byte < 256) ? bytes.map((byte) => binary(byte, 8)).join("") : null;
  }
  if (!/^[\da-f:.]+$/i.test(address) || !URL.canParse(`http://[${address}]`)) return null;
  const canonical = new URL(`http://[${address}]`).hostname.slice(1, -1);
  const [head, tail = []] = canonical.split("::").map((part) => part.split(":").filter(Boolean));
  const groups = [...head, ...Array(8 - head.length - tail.length).fill("0"), ...tail];
  return groups.map((group) => binary(parseInt(group, 16), 16)).join("");
}

/** Parses 192.0.2.1, 192.0.2.1:80, 2001:db8::1 or [2001:db8::1]:80. Returns null for any other text. */
export function parseEnd(text) {
  const [, address = text, port] = text.match(/^\[(.*:.*)\](?::(\d+))?$/) ?? text.match(/^([^:]+):(\d+)$/) ?? [];
  // The logs of dual-stack servers show an IPv4 client as ::ffff:192.0.2.1.
  const end = { bits: bits(address)?.replace(/^0{80}1{16}/, ""), port: port === undefined ? null : Number(port) };
  return end.bits && end.port < 65_536 ? end : null;
}

/** Returns whether the address of an end is this address, or is in this prefix. */
export function isIn(end, prefix) {
  const [address, length] = prefix.split("/");
  const other = bits(address);
  return other?.length === end.bits.length && end.bits.startsWith(other.slice(0, length));
}
