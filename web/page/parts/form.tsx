// Forms. Mistakes are shown at their fields, all at once, and what was typed stays.
import { type Signal, signal, useSignal } from '@preact/signals';
import type { ComponentChildren } from 'preact';
import { useEffect, useId, useRef } from 'preact/hooks';
import { explain, sentence, violations } from '../api';

type Values = Record<string, string>;

/** How many forms have input that is not sent. The page does not leave by itself while there are any. */
export const unsent = signal(0);

/** What is wrong with some fields. Thrown by whoever sends a form. */
export class Mistakes extends Error {
  constructor(readonly problems: Values) {
    super();
  }

  /** Throws if any of these is a text. */
  static check(problems: Record<string, string | false | undefined>) {
    const found = Object.entries(problems).filter((entry): entry is [string, string] => !!entry[1]);
    if (found.length) throw new Mistakes(Object.fromEntries(found));
  }
}

export type FormState<T extends Values> = ReturnType<typeof useForm<T>>;

/**
 * `fieldOf` gives the field of the form for a field of the request, if its name is another one. `draft` keeps what was
 * typed while the user looks at another view.
 */
export function useForm<T extends Values>(
  initial: T,
  fieldOf: (path: string) => string | undefined = (path) => path,
  draft?: Signal<Partial<T>>,
) {
  const own = useSignal<Partial<T>>({});
  const typed = draft ?? own;
  const problems = useSignal<Values>({});
  const failure = useSignal('');
  const values = { ...initial, ...typed.value };
  const isDirty = Object.keys(typed.value).length > 0;
  useEffect(() => {
    if (!isDirty) return;
    unsent.value++;
    return () => void unsent.value--;
  }, [isDirty]);
  return {
    values,
    failure,
    field: (name: keyof T & string) => ({
      value: `${values[name] ?? ''}`,
      problem: problems.value[name],
      set(value: string) {
        typed.value = { ...typed.value, [name]: value };
        problems.value = { ...problems.value, [name]: '' };
      },
    }),
    reset: () => void (typed.value = {}),
    /** Shows an error at the fields that it names, or else below the form. Without one, shows that all is well. */
    show(error?: unknown) {
      const named = error
        ? violations(error).map(
            ([path, problem]) =>
              [
                fieldOf(path) ?? '',
                sentence(`this value ${problem}${path.endsWith('_mb') ? ' (sizes in MiB)' : ''}`),
              ] as const,
          )
        : [];
      const placed = named.filter(([name]) => name in values);
      problems.value = error instanceof Mistakes ? error.problems : Object.fromEntries(placed);
      const isPlaced = error instanceof Mistakes || (named.length > 0 && placed.length === named.length);
      failure.value = error && !isPlaced ? explain(error) : '';
    },
  };
}

interface FormProps<T extends Values> {
  form: FormState<T>;
  /** The text of the button. */
  action: string;
  /** May return a text that says what was done. */
  send: (values: T) => Promise<unknown>;
  isDangerous?: boolean;
  buttons?: ComponentChildren;
  children?: ComponentChildren;
}

export function Form<T extends Values>({ form, action, send, isDangerous, buttons, children }: FormProps<T>) {
  const element = useRef<HTMLFormElement>(null);
  const isSending = useSignal(false);
  const done = useSignal('');
  async function submit(event: Event) {
    event.preventDefault();
    if (isSending.value) return;
    [isSending.value, done.value] = [true, ''];
    try {
      const said = await send(form.values);
      form.show();
      form.reset();
      done.value = typeof said === 'string' ? said : '';
    } catch (error) {
      form.show(error);
      requestAnimationFrame(() => {
        const wrong = element.current?.querySelector<HTMLElement>('[aria-invalid=true]');
        wrong?.closest('details')?.toggleAttribute('open', true);
        wrong?.focus();
      });
    }
    isSending.value = false;
  }
  return (
    <form ref={element} onSubmit={submit} onInput={() => (done.value = '')} noValidate>
      {children}
      {form.failure.value && (
        <p role="alert" class="banner bad">
          {form.failure}
        </p>
      )}
      <div class="buttons">
        <button class={isDangerous ? 'danger' : 'primary'} aria-busy={isSending.value}>
          {action}
        </button>
        {buttons}
        <span role="status">{done}</span>
      </div>
    </form>
  );
}

interface Bound {
  label: string;
  value: string;
  set: (value: string) => void;
  problem?: string;
  hint?: string;
}

type Option = readonly [value: string, text: string];

interface FieldProps extends Bound {
  options?: readonly Option[];
  rows?: number;
  /** What a password manager is to fill in. */
  secret?: 'current-password' | 'new-password';
  autocomplete?: string;
  autofocus?: boolean;
}

export function Field({
  label,
  value,
  set,
  problem,
  hint,
  options,
  rows,
  secret,
  autocomplete,
  autofocus,
}: FieldProps) {
  const id = useId();
  const control = {
    id,
    value,
    autofocus,
    onInput: ({ target }: Event) => set((target as HTMLInputElement).value),
    'aria-invalid': !!problem,
    'aria-describedby': `${id}-note`,
  };
  const plain = { spellcheck: false, autocapitalize: 'off', autocomplete: secret ?? autocomplete ?? 'off' } as const;
  return (
    <div class="field">
      <label for={id}>{label}</label>
      {options ? (
        <select {...control}>
          {options.map(([value, text]) => (
            <option key={value} value={value}>
              {text}
            </option>
          ))}
        </select>
      ) : rows ? (
        <textarea {...control} {...plain} rows={rows} />
      ) : secret ? (
        <input {...control} {...plain} type="password" />
      ) : (
        <input {...control} {...plain} type="text" />
      )}
      <small id={`${id}-note`} class={problem ? 'problem' : ''}>
        {problem || hint}
      </small>
    </div>
  );
}

/** Its value is `yes` or empty. */
export function Check({ label, value, set, problem }: Bound) {
  return (
    <label class="check">
      <input
        type="checkbox"
        checked={!!value}
        onChange={({ currentTarget }) => set(currentTarget.checked ? 'yes' : '')}
      />
      {label} {problem && <small class="problem">{problem}</small>}
    </label>
  );
}
