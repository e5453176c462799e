import { Field, Form, Mistakes, useForm } from '../parts/form';
import { logIn, obstacle } from '../session';

export function Login() {
  const form = useForm({ name: '', password: '', link: '' });
  async function send({ name, password, link }: typeof form.values) {
    const code = link.match(/login=([\w.-]+)/)?.[1];
    if (code) return logIn({ code });
    Mistakes.check(
      link
        ? { link: 'Invalid login link. Create one with “sudo plasmavmc login --web”.' }
        : { name: !name && 'Enter your user name.', password: !password && 'Enter your password.' },
    );
    await logIn({ name: name.trim(), password });
  }
  return (
    <Form form={form} action="Log in" send={send}>
      {obstacle.value && (
        <p role="alert" class="banner warn">
          {obstacle}
        </p>
      )}
      <Field label="Name" autocomplete="username" autofocus {...form.field('name')} />
      <Field label="Password" secret="current-password" {...form.field('password')} />
      <Field
        label="Or a login link"
        hint="To get a link, run “sudo plasmavmc login --web” on any host."
        {...form.field('link')}
      />
    </Form>
  );
}
