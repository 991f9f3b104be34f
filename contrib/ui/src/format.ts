// Numbers and times as people read them. Times are in the browser's time zone.

const MONTHS = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

const twoDigits = (value: number) => String(value).padStart(2, "0");

/** Returns a key whose plain order puts m2 before m10. */
export function naturalKey(name: string): string {
  return name.replace(/\d+/g, (digits) => digits.padStart(10, "0"));
}

export function number(value: number): string {
  return String(value).replace(/\B(?=(\d{3})+$)/g, ",");
}

export function count(value: number, noun: string): string {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

export function bytes(value: number): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  const scaled = value / 1024 ** power;
  return `${Number(scaled.toFixed(scaled < 10 ? 1 : 0))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function cores(millis: number): string {
  return count(Number((millis / 1000).toFixed(2)), "core");
}

export function milliseconds(value: number): string {
  return `${value.toFixed(value < 10 ? 1 : 0)} ms`;
}

export function duration(ms: number): string {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 2 * 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

/** A period as the user has set it, such as "2 h 50 min". */
export function exactDuration(seconds: number): string {
  const days = Math.floor(seconds / 86400);
  const rest = [`${Math.floor(seconds / 3600) % 24} h`, `${Math.floor(seconds / 60) % 60} min`, `${seconds % 60} s`];
  return [count(days, "day"), ...rest].filter((part) => !part.startsWith("0 ")).join(" ") || "0 s";
}

export function timeOfDay(time: string | number): string {
  const date = new Date(time);
  return [date.getHours(), date.getMinutes(), date.getSeconds()].map(twoDigits).join(":");
}

export function day(time: string | number): string {
  const date = new Date(time);
  const year = date.getFullYear() === new Date().getFullYear() ? "" : ` ${date.getFullYear()}`;
  return `${MONTHS[date.getMonth()]} ${date.getDate()}${year}`;
}

/** The time of day, with the day unless it is today. */
export function clock(time: string | number): string {
  return day(time) === day(Date.now()) ? timeOfDay(time) : `${day(time)} ${timeOfDay(time)}`;
}

/** The format of `<input type="datetime-local">`. */
export function localDateTime(time: string | number): string {
  const date = new Date(time);
  return `${date.getFullYear()}-${twoDigits(date.getMonth() + 1)}-${twoDigits(date.getDate())}T${timeOfDay(time)}`;
}

/** Returns a test for texts that contain every word of `filter`, in any case. */
export function matcher(filter = ""): (text: () => string) => boolean {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  return (text) => {
    if (words.length === 0) return true;
    const lower = text().toLowerCase();
    return words.every((word) => lower.includes(word));
  };
}

/** The browser's time zone, such as "Europe/Berlin (UTC+1)". */
export function timeZone(): string {
  const name = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const offset = -new Date().getTimezoneOffset();
  const [hours, minutes] = [Math.floor(Math.abs(offset) / 60), Math.abs(offset) % 60];
  return name === "UTC" ? name : `${name} (UTC${offset < 0 ? "−" : "+"}${hours}${minutes ? `:${twoDigits(minutes)}` : ""})`;
}

/** Replaces the UTC times in a sentence of the server. */
export function withLocalTimes(text: string): string {
  return text.replace(/\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z/g, (time) => (Date.parse(time) ? clock(time) : time));
}
