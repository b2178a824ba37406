// Progressive enhancement: auto-refresh, keyboard shortcuts and sign-in links.
'use strict'

// Skip the refresh in a hidden tab, or if it would discard the user's input, selection or focus.
const isBusy = () =>
  document.hidden ||
  document.querySelector('main :is(input:focus, select:focus, button:focus, a:focus-visible, summary:focus-visible, input:checked)') !== null ||
  !getSelection().isCollapsed ||
  [...document.querySelectorAll('main input')].some((field) => field.value !== field.defaultValue)

// Replaces the page's content, and leaves unfolded what the user has unfolded.
const replace = (current, updated) => {
  const open = new Set([...current.querySelectorAll('details[open]')].map(({ dataset }) => dataset.key))
  updated.querySelectorAll('details').forEach((details) => (details.open = open.has(details.dataset.key)))
  current.replaceWith(updated)
}

const refresh = async () => {
  const current = document.querySelector('[data-refresh]')
  if (!current) return
  if (!isBusy()) {
    try {
      const response = await fetch(location.href)
      // A redirect means that the session expired. Reload to show the login form.
      if (response.redirected) return location.reload()
      const page = new DOMParser().parseFromString(await response.text(), 'text/html')
      const updated = page.querySelector('[data-refresh]')
      if (updated && !isBusy()) replace(current, updated)
      document.body.classList.toggle('stale', !updated)
    } catch {
      document.body.classList.add('stale')
    }
  }
  scheduleRefresh()
}

const scheduleRefresh = () => {
  const current = document.querySelector('[data-refresh]')
  if (current) setTimeout(refresh, current.dataset.refresh * 1000)
}

// "/" focuses the row search, and "x" toggles the selection of all listed rows.
const handleShortcut = (event) => {
  if (event.target.closest('input, select, textarea') || event.ctrlKey || event.metaKey || event.altKey) return
  if (event.key === '/') {
    event.preventDefault()
    document.querySelector('.row-search input')?.focus()
  }
  if (event.key === 'x') {
    const checkboxes = [...document.querySelectorAll('td input[type=checkbox]')]
    const selectAll = checkboxes.some((checkbox) => !checkbox.checked)
    checkboxes.forEach((checkbox) => (checkbox.checked = selectAll))
  }
}

// A sign-in link has the token in its fragment, which browsers send to no server or proxy.
const signInFromLink = () => {
  const form = document.querySelector('form[data-accepts-link]')
  const token = new URLSearchParams(location.hash.slice(1)).get('token')
  if (!form || !token) return
  history.replaceState(null, '', location.pathname + location.search)
  form.elements.token.value = token
  form.submit()
}

signInFromLink()
window.addEventListener('hashchange', signInFromLink)
scheduleRefresh()
document.addEventListener('keydown', handleShortcut)
