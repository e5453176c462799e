// Dialogs. The browser keeps the focus in them, and closes them with Escape.
import { signal } from '@preact/signals';
import type { ComponentChildren } from 'preact';
import { useEffect, useId, useRef } from 'preact/hooks';
import { route } from '../route';
import { Form, type FormState, useForm } from './form';

const shown = signal<ComponentChildren>(null);

export const open = (dialog: ComponentChildren) => void (shown.value = dialog);
export const close = () => open(null);
export const OpenDialog = () => <>{shown.value}</>;

route.subscribe(close);

interface Props {
  title: string;
  /** The user cannot close it. */
  isForced?: boolean;
  children?: ComponentChildren;
}

export function Dialog({ title, isForced, children }: Props) {
  const [element, id] = [useRef<HTMLDialogElement>(null), useId()];
  useEffect(() => {
    const before = document.activeElement as HTMLElement | null;
    element.current?.showModal();
    return () => void setTimeout(() => document.querySelector('dialog') ?? before?.focus());
  }, []);
  return (
    <dialog ref={element} aria-labelledby={id} onClose={() => (isForced ? element.current?.showModal() : close())}>
      <h2 id={id}>{title}</h2>
      {children}
    </dialog>
  );
}

interface FormProps<T extends Record<string, string>> extends Props {
  form: FormState<T>;
  action: string;
  send: (values: T) => Promise<unknown>;
  isDangerous?: boolean;
}

/** It closes once it is sent, unless sending opens another one. */
export function FormDialog<T extends Record<string, string>>({ title, send, ...form }: FormProps<T>) {
  async function sendAndClose(values: T) {
    const own = shown.peek();
    await send(values);
    if (shown.peek() === own) close();
  }
  return (
    <Dialog title={title}>
      <Form
        {...form}
        send={sendAndClose}
        buttons={
          <button type="button" onClick={close}>
            Cancel
          </button>
        }
      />
    </Dialog>
  );
}

/** Asks before something that cannot be undone. */
export function confirm(title: string, consequence: string, action: string, send: () => Promise<unknown>) {
  const Question = () => (
    <FormDialog title={title} form={useForm({})} action={action} send={send} isDangerous>
      <p>{consequence}</p>
    </FormDialog>
  );
  open(<Question />);
}
