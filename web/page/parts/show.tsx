// Small parts that many views have.
import { useSignal } from '@preact/signals';
import type { ComponentChildren } from 'preact';
import { useEffect, useRef } from 'preact/hooks';
import type { Tone } from '../format';

/** The head of a view. It gets the focus, so that a screen reader says where the user has arrived. */
export function Heading({
  title,
  beside,
  children,
}: {
  title: string;
  beside?: ComponentChildren;
  children?: ComponentChildren;
}) {
  const element = useRef<HTMLHeadingElement>(null);
  useEffect(() => {
    document.title = `${title} · PlasmaVMC`;
    if (!document.activeElement?.closest('main')) element.current?.focus({ preventScroll: true });
  }, [title]);
  return (
    <div class="heading">
      <h1 ref={element} tabIndex={-1}>
        {title}
      </h1>
      {beside}
      <div class="buttons">{children}</div>
    </div>
  );
}

export function State({ of: [word, tone] }: { of: [string, Tone] }) {
  return <span class={`state ${tone}`}>{word}</span>;
}

export function Meter({
  label,
  used,
  all,
  text,
}: {
  label: string;
  used: number | bigint;
  all: number | bigint;
  text: string;
}) {
  const percent = Math.min(100, Math.round((100 * Number(used)) / Math.max(1, Number(all))));
  return (
    <div class="meter">
      <span>{label}</span>
      <span class="muted">{text}</span>
      <span class={`bar ${percent >= 85 ? 'warn' : ''}`}>
        <span style={{ width: `${percent}%` }} />
      </span>
    </div>
  );
}

/** A text to paste elsewhere. */
export function Copy({ label, text }: { label: string; text: string }) {
  const copied = useSignal('');
  return (
    <figure class="copy">
      <figcaption>
        {label}
        <button type="button" onClick={() => navigator.clipboard.writeText(text).then(() => (copied.value = text))}>
          {copied.value === text ? 'Copied' : 'Copy'}
        </button>
      </figcaption>
      <pre>{text}</pre>
    </figure>
  );
}

/** Names and values. Those without a value are left out. */
export function Facts({ of }: { of: Record<string, ComponentChildren> }) {
  const known = Object.entries(of).filter(([, value]) => value);
  return (
    <dl>
      {known.map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

interface TableProps<T> {
  label: string;
  items: T[] | undefined;
  columns: Record<string, (item: T) => ComponentChildren>;
  /** Shown if there are no items. */
  empty?: string;
}

export function Table<T>({ label, items, columns, empty }: TableProps<T>) {
  if (!items?.length) return items && empty ? <p class="muted">{empty}</p> : null;
  return (
    <div class="card scrolls" role="group" aria-label={label} tabIndex={0}>
      <table>
        <thead>
          <tr>
            {Object.keys(columns).map((name) => (
              <th key={name} class={name === 'Actions' ? 'actions' : ''}>
                {name}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {items.map((item) => (
            <tr>
              {Object.entries(columns).map(([name, cell]) => (
                <td key={name} class={name === 'Actions' ? 'actions' : ''}>
                  {cell(item)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

/** Links to the parts of a view. */
export function Tabs({ base, tabs, current }: { base: string; tabs: Record<string, string | false>; current: string }) {
  return (
    <nav class="tabs" aria-label="Tabs">
      {Object.entries(tabs).map(
        ([path, name]) =>
          name && (
            <a key={path} href={`#/${base}/${path}`} aria-current={path === current ? 'page' : undefined}>
              {name}
            </a>
          ),
      )}
    </nav>
  );
}
