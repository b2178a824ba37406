// The pages work without this. It draws them again while somebody looks, follows rows live, and knows two keys.
'use strict'

// A page says after how many seconds it is drawn again. That waits while somebody is about to do something, or has gone to a link with the
// keyboard, since he would have to begin at the top again.
const isBusy = () =>
  document.hidden ||
  document.querySelector('main :is(input:focus, select:focus, button:focus, a:focus-visible, input:checked, details[open])') !== null ||
  [...document.querySelectorAll('main input')].some((field) => field.value !== field.defaultValue)

const redraw = async () => {
  const shown = document.querySelector('[data-refresh]')
  if (!shown) return
  if (!isBusy()) {
    try {
      const answer = await fetch(location.href)
      // The session has ended, and this is the login. Loaded again, the page asks for the token.
      if (answer.redirected) return location.reload()
      const page = new DOMParser().parseFromString(await answer.text(), 'text/html')
      const fresh = page.querySelector('[data-refresh]')
      if (fresh && !isBusy()) shown.replaceWith(fresh)
      document.body.classList.toggle('stale', !fresh)
    } catch {
      document.body.classList.add('stale')
    }
  }
  later()
}

const later = () => {
  const shown = document.querySelector('[data-refresh]')
  if (shown) setTimeout(redraw, shown.dataset.refresh * 1000)
}

const follow = (table) => {
  const rows = new EventSource(table.dataset.live)
  rows.onmessage = ({ data }) => {
    table.insertAdjacentHTML('afterbegin', data)
    while (table.rows.length > 200) table.deleteRow(-1)
  }
  rows.onopen = () => document.body.classList.remove('stale')
  rows.onerror = () => document.body.classList.add('stale')
}

// A slash goes to the search for a row, and x selects all that are listed.
const keys = (event) => {
  if (event.target.closest('input, select, textarea') || event.ctrlKey || event.metaKey || event.altKey) return
  if (event.key === '/') {
    event.preventDefault()
    document.querySelector('.find input')?.focus()
  }
  if (event.key === 'x') {
    const boxes = [...document.querySelectorAll('td input[type=checkbox]')]
    const all = boxes.some((box) => !box.checked)
    boxes.forEach((box) => (box.checked = all))
  }
}

later()
document.addEventListener('keydown', keys)
document.querySelectorAll('[data-live]').forEach(follow)
